"""Projects and datasets."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from drigs import git
from drigs.selection import Selection
from drigs.upload import Files, Paths, path_list

#: Files that an environment needs. They are uploaded even if Git ignores them.
DEPENDENCY_FILES = (
    *("uv.lock", "pixi.lock", "poetry.lock", "pdm.lock", "pylock.toml", "Pipfile.lock", "Pipfile"),
    *("pyproject.toml", "requirements.txt", "environment.yml", "environment.yaml", ".python-version"),
)
MAX_LEFT_OUT = 32


@dataclass(frozen=True)
class Dataset:
    """One version of a dataset."""

    owner: str
    name: str
    version: int
    #: A description of where workers get the contents.
    source: str
    shared: bool
    created_at: datetime


def is_project(job: Mapping[str, Any]) -> bool:
    return bool(job.get("project", any(map(job.get, ("project_file", "python", "extras", "with")))))


def origin_of(paths: list[str], selection: Selection, job: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the job file's keys for the Git commit of an upload and for what it left out, as `drigs submit` sets them."""
    origin: dict[str, Any] = git.state(paths)
    if origin and is_project(job):
        origin.update(git.history(selection.files))
    named = {name for _, name in selection.roots}
    parts = {name: [path, *path.parents][: len(name.parts)] for name, (path, _) in selection.left_out.items() if name not in named}
    data = (name for name in parts if all(map(_may_be_data, parts[name])))
    names = (it.as_posix() for it in sorted(data, key=lambda it: (len(it.parts), it)))
    left_out = [it for it in names if it.isprintable() and it == it.strip() and len(it.encode()) <= git.MAX_NAME]
    return {**origin, "files_left_out": left_out[:MAX_LEFT_OUT]} if left_out else origin


def _may_be_data(path: Path) -> bool:
    is_generated = path.name.endswith(("__pycache__", ".pyc", ".egg-info", ".DS_Store")) or os.path.exists(path / "pyvenv.cfg")
    return not is_generated and not (path.name.startswith(".") and path.is_dir())


def with_project(files: Files | Paths | None, job: Mapping[str, Any], depth: int = 0) -> Files | Paths | None:
    """Returns what to upload for the project `job`: `files` and the current directory. `depth` raises the stack level of warnings."""
    if isinstance(files, Files) or "files_handle" in job:
        return files
    named = str(job.get("project_file") or "")
    entrypoint = job["execution"].get("entrypoint") or ()
    words = entrypoint.split() if isinstance(entrypoint, str) else map(str, entrypoint)
    for message in _outside_files(named):
        warnings.warn(message, stacklevel=3 + depth)
    needed = {named, *(f"{it}.lock" for it in (named, *words) if it.endswith(".py"))}
    needed.update(os.path.join(directory, name) for directory in ("", named, os.path.dirname(named)) for name in DEPENDENCY_FILES)
    inside = (it for it in needed if not os.path.isabs(it) and ".." not in it.split("/"))
    return [*path_list(files or ()), ".", *sorted(filter(os.path.isfile, inside))]


def _outside_files(named: str) -> Iterator[str]:
    """Warns about uv's files above a project that has no lock file, up to the root of its Git repository."""
    here = Path.cwd()
    if any(os.path.isfile(it) for it in ("uv.lock", "pixi.lock", named if named.endswith(".lock") else "")):
        return
    searched = [here, *here.parents]
    depth = next((index for index, it in enumerate(searched) if (it / ".git").exists()), len(searched))
    for name in ("uv.lock", "uv.toml", ".python-version"):
        above = next((it for it in searched[: depth + 1] if (it / name).is_file()), here)
        if above != here:
            yield f"{above / name} is outside this directory, so the worker does not get it; submit from there, with `project_file`"

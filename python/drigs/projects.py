"""Projects and datasets."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from drigs.errors import warn
from drigs.upload import Files, Paths, path_list

#: Files that an environment needs. They are uploaded even if Git ignores them.
DEPENDENCY_FILES = (
    *("uv.lock", "pixi.lock", "poetry.lock", "pdm.lock", "pylock.toml", "Pipfile.lock", "Pipfile"),
    *("pyproject.toml", "requirements.txt", "environment.yml", "environment.yaml", ".python-version"),
)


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


def with_project(files: Files | Paths | None, job: Mapping[str, Any]) -> Files | Paths | None:
    """Returns what to upload for the project `job`: `files` and the current directory."""
    if isinstance(files, Files) or "files_handle" in job:
        return files
    named = str(job.get("project_file") or "")
    entrypoint = job["execution"].get("entrypoint") or ()
    words = entrypoint.split() if isinstance(entrypoint, str) else map(str, entrypoint)
    for message in _outside_files(named):
        warn(message)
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

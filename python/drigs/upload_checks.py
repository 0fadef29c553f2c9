"""Warns about files that a job will not get or not use, as `src/cli/job/submit/files.rs` and `files/editable.rs` do."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from drigs.ignore import read_text
from drigs.projects import is_project
from drigs.selection import Selection

#: The start of the names that setuptools gives to its link trees and import hooks. Its hook yields to PYTHONPATH.
SETUPTOOLS_PREFIX = "__editable__"


def job_warnings(job: Mapping[str, Any], selection: Selection, is_laptop: bool = False) -> Iterator[str]:
    """`job` has the form of a job file."""
    command = command_of(job)
    yield from _left_out(command, results_of(job), selection)
    if is_laptop:
        yield from _line_endings(command, selection)
    elif not ((job.get("runtime") or {}).get("container_image") or is_project(job)):
        env = {name.removeprefix("DRIGS_EXPORT_"): str(value) for name, value in job["execution"]["env"].items()}
        yield from _originals(command, env, selection)


def command_of(job: Mapping[str, Any]) -> list[str]:
    entrypoint = job["execution"].get("entrypoint") or []
    command = [entrypoint] if isinstance(entrypoint, str) else [str(word) for word in entrypoint]
    return command + [str(word) for word in job["execution"].get("args") or []]


def results_of(job: Mapping[str, Any]) -> list[str]:
    results = job.get("artifacts") or []
    return [results] if isinstance(results, str) else results


def possible_paths(command: list[str]) -> set[str]:
    """Returns each argument, and the option values, quoted texts and words in it."""
    words = {it for word in command for it in (word, word.partition("=")[2], *re.split("['\"]", word))}
    return words.union(re.split(r"""[\s'"`=,:;&|<>()\[\]]""", " ".join(command)))


def _line_endings(command: list[str], selection: Selection) -> Iterator[str]:
    """Warns about the job's program and its shell scripts, if they have the line endings of Windows."""
    program = " ".join(command).split()[:1]
    for name in sorted({Path(it) for it in possible_paths(command) if it.endswith(".sh") or it in program} & selection.files.keys()):
        with contextlib.suppress(OSError), selection.files[name].open("rb") as file:
            if file.readline(4096).endswith(b"\r\n"):
                yield f"{name} has CRLF line endings, with which Linux cannot run it; save it with LF, or set `eol=lf` in .gitattributes"


def _left_out(command: list[str], results: list[str], selection: Selection) -> Iterator[str]:
    for name in sorted(set(map(Path, possible_paths(command)))):
        above = next((it for it in (name, *name.parents) if it in selection.left_out), None)
        if above is None or any(name.is_relative_to(it) for it in results):
            continue
        path, reason = selection.left_out[above]
        if os.path.exists(path / name.relative_to(above)) and not any(it.is_relative_to(name) for it in selection.files):
            yield f"the command names {name}, which is not uploaded because it is {reason}; if the job reads it, add it to `files`"


def _originals(command: list[str], env: Mapping[str, str], selection: Selection) -> Iterator[str]:
    modules = sorted((name, path) for name, path in selection.files.items() if name.suffix == ".py")
    search_path = [Path(it) for it in env["PYTHONPATH"].split(":")] if "PYTHONPATH" in env else []
    sources = {(_real(it), "an entry of PYTHONPATH", False) for it in search_path if it.is_absolute()}
    for prefix in _prefixes(command, env) if modules else ():
        for site in prefix.glob("lib/py*/*-packages"):
            sources.update((it, f"an editable install in {prefix}", has_hook) for it, has_hook in _installs(_real(site)))
    for directory, origin, has_hook in sorted(sources):
        found = next(((name, path.relative_to(directory).parts) for name, path in modules if path.is_relative_to(directory)), None)
        if found is None:
            continue
        name, below = found
        remedy = "upload the whole project and install it in the job"
        if below and name.parts[-len(below) :] == below and not has_hook:
            copy = name.parents[len(below) - 1]
            if next((it for it in search_path if it == copy or (it.is_absolute() and _real(it) == directory)), None) == copy:
                continue
            remedy = f"submit with env={{'PYTHONPATH': {str(copy)!r}}}"
        yield f"{directory} is {origin}, so the job may import your original files, with later edits. To import the uploaded copy, {remedy}"


def _prefixes(command: list[str], env: Mapping[str, str]) -> set[Path]:
    """The job's environment, or else the user's and the machine's packages, and those whose `bin` is in its command or PATH."""
    roots = [env[name] for name in ("DRIGS_VIRTUAL_ENV", "VIRTUAL_ENV", "DRIGS_CONDA_PREFIX", "CONDA_PREFIX") if name in env]
    directories = [*(Path(word).parent for word in " ".join(command).split()), *map(Path, env.get("PATH", "").split(":"))]
    others = [str(it.parent) for it in directories if it.is_absolute() and it.name == "bin"]
    return {_real(Path(it)) for it in [*(roots[:1] or [os.path.expanduser("~/.local"), "/usr/local"]), *others]}


def _installs(site: Path) -> Iterator[tuple[Path, bool]]:
    """Yields each directory that `site` imports from, and whether an import hook or a tree of links decides where its packages are."""
    yield from ((it, False) for file in site.glob("*.pth") for it in _listed(file))
    for file in site.glob("*/direct_url.json"):
        try:
            info = json.loads(read_text(file))
            if not info["dir_info"]["editable"]:
                continue
            project = _real(Path(unquote(info["url"].removeprefix("file://"))))
        except (ValueError, KeyError, TypeError):
            continue
        names = [line.partition(",")[0] for line in read_text(file.with_name("RECORD")).splitlines()]
        files = [site / it for it in names if "/" not in it]
        if hook := next((it for it in files if it.suffix == ".py"), None):
            mapped = _mapped(hook)
            yield from [(project, True)] if mapped is None else [(it, False) for it in mapped]
        elif not any(_listed(it) for it in files if it.suffix == ".pth"):
            yield project, True


def _mapped(hook: Path) -> list[Path] | None:
    """Returns the directories that hold the packages of a setuptools import hook, or None for another hook or a renamed package."""
    line = re.search(r'(?m)^MAPPING[^"\\\n]*$', read_text(hook)) if hook.name.startswith(SETUPTOOLS_PREFIX) else None
    pairs = [("/" + name.replace(".", "/"), path) for name, path in re.findall("'(.*?)': '(.*?)'", line[0] if line else "")]
    if line is None or not all(path.endswith(name) for name, path in pairs):
        return None
    return [_real(Path(path.removesuffix(name))) for name, path in pairs]


def _listed(pth: Path) -> list[Path]:
    paths = [_real(pth.parent / line.rstrip()) for line in read_text(pth).splitlines()]
    return [it for it in paths if os.path.exists(it) and not it.is_relative_to(pth.parent) and not it.name.startswith(SETUPTOOLS_PREFIX)]


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))

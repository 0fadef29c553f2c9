"""Warns about files that a job will not get or cannot run, as `src/cli/job/submit/files.rs` does."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from drigs.selection import Selection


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


def scripts(command: list[str]) -> set[Path]:
    """Returns the possible names of the job's program and its shell scripts."""
    program = " ".join(command).split()[:1]
    return {Path(it) for it in possible_paths(command) if it.endswith(".sh") or it in program}


def line_endings(files: Mapping[Path, Path]) -> Iterator[str]:
    """Warns about those of the scripts that have the line endings of Windows."""
    for name, path in sorted(files.items()):
        with contextlib.suppress(OSError), path.open("rb") as file:
            if file.readline(4096).endswith(b"\r\n"):
                yield f"{name} has CRLF line endings, with which Linux cannot run it; save it with LF, or set `eol=lf` in .gitattributes"


def left_out(command: list[str], results: list[str], selection: Selection) -> Iterator[str]:
    for name in sorted(set(map(Path, possible_paths(command)))):
        above = next((it for it in (name, *name.parents) if it in selection.left_out), None)
        if above is None or any(name.is_relative_to(it) for it in results):
            continue
        path, reason = selection.left_out[above]
        if os.path.exists(path / name.relative_to(above)) and not any(it.is_relative_to(name) for it in selection.files):
            yield f"the command names {name}, which is not uploaded because it is {reason}; if the job reads it, add it to `files`"

"""Keeps a laptop's paths out of its jobs, as `src/cli/job/submit/laptop.rs` does."""

from __future__ import annotations

import io
import os
import pickle
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from drigs.errors import Invalid
from drigs.upload_checks import command_of, possible_paths, results_of

SEND_FILES = 'to send this directory, pass project=True or files="."; to use files that the workers have, pass their `working_dir`'
USE_RELATIVE_PATHS = "use project=True and relative paths, or a path on the workers"


def is_laptop() -> bool:
    """Whether this machine's paths mean nothing on a worker. DRIGS_LAPTOP makes a Linux machine count as a laptop."""
    setting = os.environ.get("DRIGS_LAPTOP", "")
    if setting not in ("", "0", "false", "1", "true"):
        raise ValueError(f"DRIGS_LAPTOP: {setting!r} is invalid; use 1 or 0")
    return sys.platform != "linux" or setting in ("1", "true")


def check_settings(job: Mapping[str, Any]) -> None:
    """Raises `Invalid` if the job file `job` has a path of this machine."""
    directories = _private_directories()
    env = job["execution"]["env"]
    # Many tools export a path in the home directory, which the job never uses.
    named = {name: it for name, it in env.items() if not name.startswith("DRIGS_EXPORT_")}
    for key, text in _strings({**job, "execution": {**job["execution"], "env": named}}, ""):
        if found := next((it for it in directories if _names(text, it)), None):
            raise Invalid(400, f"{key}: `{found}` is a directory of this laptop; {USE_RELATIVE_PATHS}")
    if (own := os.environ.get("PATH")) and own in str(env.get("PATH", "")):
        raise Invalid(400, "PATH: this laptop's value does not fit a worker; leave the variable out, or give the workers' directories")


def check_files(job: Mapping[str, Any], has_files: bool) -> list[str]:
    """Raises `Invalid` if the command names a file here that the job will not find under that name. Returns warnings."""
    has_directory = job["execution"].get("working_dir") or any(map((job.get("runtime") or {}).get, ("container", "container_image")))
    if (has_directory or job.get("empty_dir")) and not has_files:
        return []
    here = Path.cwd()
    for word in sorted(possible_paths(command_of(job))):
        path, is_absolute = here / word, bool(Path(word).anchor)
        # Every program, such as /bin/sh, is below the root directory.
        is_below = re.search(r"[./\\]", word) and path.is_relative_to(here) and not (is_absolute and here == here.parent)
        if not is_below or not os.path.isfile(path) or any(path.is_relative_to(here / it) for it in results_of(job)):
            continue
        if not has_files:
            raise Invalid(400, f"the command: `{word}` is a file on this laptop; {SEND_FILES}")
        if is_absolute or word != word.replace(os.sep, "/"):
            raise Invalid(400, f"the command: `{word}` is a path on this laptop; write `{path.relative_to(here).as_posix()}`")
    return [] if has_files else [f"the job gets no files from this laptop; {SEND_FILES}"]


def relative(path: str) -> str | None:
    """Returns the name that `path` has in an upload of the current directory, or None if it is outside."""
    real, here = Path(path).resolve(), Path.cwd().resolve()
    return real.relative_to(here).as_posix() if real.is_relative_to(here) else None


def pickled(value: object) -> bytes:
    """Like `pickle.dumps`, but checks `Path` objects, and gives them the worker's class: Linux cannot load a `WindowsPath`."""
    data = io.BytesIO()
    _Pickler(data).dump(value)
    return data.getvalue()


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        if not isinstance(value, Path):
            return NotImplemented
        if value.drive or any(_names(str(value), it) for it in _private_directories()):
            raise Invalid(400, f"the call: `{value}` is a path on this laptop; {USE_RELATIVE_PATHS}")
        return Path, (value.as_posix(),)


def _private_directories() -> list[str]:
    """Returns the home directory, the Python environments in use, and the interpreter's directory unless the system provides it."""
    found = [os.path.expanduser("~"), os.environ.get("VIRTUAL_ENV", ""), os.environ.get("CONDA_PREFIX", "")]
    found += [] if sys.prefix in ("/usr", "/usr/local") else [sys.prefix]
    found += [] if os.path.dirname(sys.executable) in ("/usr/bin", "/usr/local/bin") else [os.path.dirname(sys.executable)]
    return [str(it) for it in map(Path, found) if it.is_absolute() and it != it.parent]


def _names(text: str, directory: str) -> bool:
    """Whether `text` has the path `directory`, or one below it."""
    return bool(re.search(rf"(?<![\w.+-]){re.escape(os.path.normcase(directory))}(?![\w.+-])", os.path.normcase(text)))


def _strings(value: object, key: str) -> Iterator[tuple[str, str]]:
    """Yields each string in a part of a job file, with its key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, Mapping):
        for name, item in value.items():
            yield from _strings(name, key)
            yield from _strings(item, f"{key}.{name}".lstrip("."))
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _strings(item, key)

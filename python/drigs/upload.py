"""Selects a job's files as `drigs submit --files` does, and streams them as a tar archive."""

from __future__ import annotations

import functools
import os
import stat
import subprocess
import tarfile
import warnings
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from drigs.errors import DrigsError
from drigs.ignore import Ignore

StrPath = str | os.PathLike[str]
#: One path or several.
Paths = StrPath | Iterable[StrPath]

READ_SIZE = 256 * 1024


@dataclass(frozen=True)
class Files:
    """Uploaded files. Pass this as `files` to any number of submissions by the same user."""

    handle: str
    entries: int
    size_bytes: int


class Archive:
    """The bytes of a tar archive. Each iteration reads the files again, so that a request can be retried."""

    def __init__(self, paths: Paths) -> None:
        self._files: dict[Path, Path] = {}
        here = Path.cwd()
        for given in path_list(paths):
            path = Path(os.path.abspath(given))
            base = here if path.is_relative_to(here) else path.parent
            for file in _list(path, here):
                name = file.relative_to(base)
                if self._files.get(name, file) != file:
                    warnings.warn(f"{file} replaces {self._files[name]}, because both get the same name", stacklevel=3)
                if file == path and file.is_symlink():
                    warnings.warn(f"{given} is uploaded as a symbolic link; its target must be in `files` too", stacklevel=3)
                self._files[name] = file

    def __iter__(self) -> Iterator[bytes]:
        for name, path in sorted(self._files.items()):
            try:
                yield from _member(name, path)
            except OSError as error:
                # The transport would take an OSError for a network failure, and retry.
                raise DrigsError(f"cannot read {path}: {error.strerror}") from error
        yield bytes(2 * tarfile.BLOCKSIZE)


def path_list(paths: Paths) -> list[str]:
    return [os.fspath(paths)] if isinstance(paths, (str, os.PathLike)) else [os.fspath(path) for path in paths]


def _list(root: Path, here: Path) -> Iterator[Path]:
    """Yields the files and symbolic links at and below `root`, except virtual environments and what Git or `.drigsignore` ignores."""
    ignore = Ignore(here if root.is_relative_to(here) else root)
    from_git = _git_files(root) if stat.S_ISDIR(root.stat().st_mode) else []
    if not from_git and not ignore.exists and (root / ".gitignore").is_file():
        message = f"{root}/.gitignore is not applied, because Git lists no files in that directory; copy its patterns to .drigsignore"
        warnings.warn(message, stacklevel=4)

    @functools.cache
    def is_left_out(path: Path) -> bool:
        if path == root:
            return False
        if is_left_out(path.parent) or ignore.excludes(path, path.is_dir() and not path.is_symlink()):
            return True
        if is_venv := (path / "pyvenv.cfg").is_file():
            warnings.warn(f"left out the virtual environment {path}; install its packages on the worker", stacklevel=5)
        return is_venv

    pending = from_git or [root]
    while pending:
        path = pending.pop()
        if is_left_out(path):
            continue
        if path.is_symlink() or path.is_file():
            yield path
        elif path.is_dir():
            pending.extend(child for child in path.iterdir() if child.name != ".git")


def _git_files(directory: Path) -> list[Path]:
    command = ["git", "-C", str(directory), "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    try:
        names = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return []
    return [directory / os.fsdecode(name) for name in names.split(b"\0") if name]


def _member(name: Path, path: Path) -> Iterator[bytes]:
    header = tarfile.TarInfo(str(name))
    if path.is_symlink():
        header.type, header.linkname = tarfile.SYMTYPE, os.readlink(path)
        yield header.tobuf(tarfile.GNU_FORMAT)
        return
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        header.size, header.mode = status.st_size, status.st_mode & 0o777
        yield header.tobuf(tarfile.GNU_FORMAT)
        remaining = header.size
        while remaining:
            data = file.read(min(remaining, READ_SIZE))
            if not data:
                raise DrigsError(f"{path} changed while it was read; retry when nothing is writing to it")
            remaining -= len(data)
            yield data
    yield bytes(-header.size % tarfile.BLOCKSIZE)

"""Streams a job's files as a tar archive."""

from __future__ import annotations

import os
import sys
import tarfile
import warnings
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from drigs.directory import project_path
from drigs.errors import DrigsError
from drigs.links import Links
from drigs.selection import Selection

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
    times: str | None = None
    """The handle of their modification times."""
    top: str | None = None
    """The directory on this machine that becomes the top of the upload."""
    subdirectory: str = "."
    """The directory of the upload in which jobs run."""

    def variables(self, is_laptop: bool, is_rerun: bool) -> dict[str, str]:
        """Returns the variables that give a job its path and its subdirectory. A rerun keeps the original's paths."""
        env = {"DRIGS_PROJECT_PATH": project_path(self.top)} if is_laptop and self.top and not is_rerun else {}
        # After `./`, the leader makes the job's paths relative to the top.
        return env if self.subdirectory == "." else {**env, "DRIGS_SUBDIRECTORY": ("" if is_rerun else "./") + self.subdirectory}


class Archive:
    """The bytes of a tar archive. Each iteration reads the files again, so that a request can be retried."""

    def __init__(self, paths: Paths | Selection, depth: int = 0) -> None:
        """`depth` is added to the stack level of warnings."""
        self.selection = paths if isinstance(paths, Selection) else Selection(path_list(paths))
        self._links = Links(self.selection)
        for message in *self.selection.warnings, *self._links.warnings():
            warnings.warn(message, stacklevel=4 + depth)
        self._links.check()

    def __iter__(self) -> Iterator[bytes]:
        directories = dict.fromkeys(self.selection.empty_directories, self.selection.top)
        for name, path in sorted({**self.selection.files, **directories}.items()):
            try:
                yield from _member(name, path, self._links.targets.get(name))
            except OSError as error:
                # The transport would take an OSError for a network failure, and retry.
                raise DrigsError(f"cannot read {path}: {error.strerror}") from error
        yield bytes(2 * tarfile.BLOCKSIZE)


def path_list(paths: Paths) -> list[str]:
    return [os.fspath(paths)] if isinstance(paths, (str, os.PathLike)) else [os.fspath(path) for path in paths]


def _member(name: Path, path: Path, link: str | None) -> Iterator[bytes]:
    header = tarfile.TarInfo(name.as_posix())
    if link is not None:
        header.type, header.linkname = tarfile.SYMTYPE, link
        yield header.tobuf(tarfile.GNU_FORMAT)
        return
    if path.is_dir():
        header.type, header.mode = tarfile.DIRTYPE, 0o755
        yield header.tobuf(tarfile.GNU_FORMAT)
        return
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        # Windows does not record which files are executable, so all are, as in `docker build`.
        header.size, header.mode = status.st_size, 0o755 if sys.platform == "win32" else status.st_mode & 0o777
        # Only the pax format has fractions of a second.
        seconds, nanoseconds = divmod(max(status.st_mtime_ns, 0), 10**9)
        header.pax_headers = {"mtime": f"{seconds}.{nanoseconds:09}"}
        yield header.tobuf(tarfile.PAX_FORMAT)
        remaining = header.size
        while remaining:
            data = file.read(min(remaining, READ_SIZE))
            if not data:
                raise DrigsError(f"{path} changed while it was read; retry when nothing is writing to it")
            remaining -= len(data)
            yield data
    yield bytes(-header.size % tarfile.BLOCKSIZE)

"""Extracts downloaded artifacts without leaving the destination, on Python versions with or without `tarfile` filters."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import os
import shutil
import ssl
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from drigs.errors import DrigsError, Unreachable


@dataclass(frozen=True)
class Artifact:
    """A stored entry. Its `type` is `file`, `directory` or `symlink`."""

    path: str
    type: str
    size_bytes: int
    task: int
    attempt: int
    node: int
    link_target: str | None = None


@contextlib.contextmanager
def reporting_interruption() -> Iterator[None]:
    """Raises `Unreachable` for a response that ends early. Errors of the local disk pass through."""
    try:
        yield
    except (ConnectionError, TimeoutError, ssl.SSLError, http.client.HTTPException, tarfile.TarError) as error:
        raise Unreachable(f"the download was interrupted ({error}); retry, or run `drigs cp` to see the cause") from error


def extract(stream: BinaryIO, directory: Path) -> None:
    """Merges a tar stream into `directory`. No existing file changes until the whole stream has arrived."""
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".drigs-partial-", dir=directory) as temporary:
        with reporting_interruption():
            with tarfile.open(fileobj=stream, mode="r|") as archive:
                for member in archive:
                    _write(archive, member, Path(temporary))
            # `tarfile` accepts an archive that is cut between two members, but HTTP does not.
            stream.read()
        for source, target in list(_moves(Path(temporary), directory)):
            if target.is_file() and not source.is_symlink():
                with source.open("rb") as file:
                    os.fsync(file.fileno())
                # A private file stays private.
                old_mode = target.stat().st_mode
                source.chmod(old_mode & 0o666 | source.stat().st_mode & 0o111 & old_mode >> 2)
            source.replace(target)


def _write(archive: tarfile.TarFile, member: tarfile.TarInfo, root: Path) -> None:
    name = Path(member.name)
    path = root / name
    if name.is_absolute() or ".." in name.parts or any((root / parent).is_symlink() for parent in name.parents):
        raise DrigsError(f"refusing to extract {member.name!r}, which points outside the directory being extracted")
    path.parent.mkdir(parents=True, exist_ok=True)
    if member.isdir():
        path.mkdir(exist_ok=True)
    elif member.issym() and _stays_inside(name, Path(member.linkname)):
        path.symlink_to(member.linkname)
    elif member.isfile() and (contents := archive.extractfile(member)):
        mode = 0o777 if member.mode & 0o100 else 0o666
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            shutil.copyfileobj(contents, file)
    else:
        raise DrigsError(f"refusing to extract {member.name!r}, which is a special file or a link that points outside the target directory")


def _stays_inside(link: Path, target: Path) -> bool:
    """`..` is allowed only at the start of a target, because the meaning of `a/..` depends on whether `a` is another link."""
    descent = list(itertools.dropwhile(lambda part: part == "..", target.parts))
    return not target.is_absolute() and ".." not in descent and target.parts.count("..") < len(link.parts)


def _moves(source: Path, target: Path) -> Iterator[tuple[Path, Path]]:
    """Yields the renames that merge `source` into `target`."""
    if _is_directory(source) and target.is_dir():
        for child in source.iterdir():
            existing = target / child.name
            fits = _is_directory(existing) if _is_directory(child) else existing.is_file() or existing.is_symlink()
            if os.path.lexists(existing) and not fits:
                raise FileExistsError(f"{existing} exists with another file type; remove it, or choose another directory")
            yield from _moves(child, existing)
    else:
        yield source, target


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()

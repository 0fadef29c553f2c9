"""Extracts downloaded artifacts without leaving the destination, on Python versions with or without `tarfile` filters."""

from __future__ import annotations

import contextlib
import filecmp
import hashlib
import http.client
import itertools
import json
import os
import re
import ssl
import sys
import tarfile
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import IO, BinaryIO

from drigs.errors import DrigsError, Unreachable

#: Matches a name that Windows would reject, change, or take for a device. See "Naming Files, Paths, and Namespaces" in its manual.
NOT_ON_WINDOWS = re.compile(r'[<>:"\\|?*\x00-\x1f]|[ .]\Z|\A(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[1-9¹²³]) *(\.|\Z)', re.IGNORECASE)
#: An aligned block of zeros, which becomes a hole.
ZEROS = bytes(4096)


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


def extract(
    stream: BinaryIO,
    directory: Path,
    warnings_file: str | None = None,
    keep: Callable[[Path, list[Path]], list[Path]] | None = None,
    has_modes: bool = False,
) -> list[Path]:
    """Merges a tar stream into `directory`. No existing file changes until the whole stream has arrived.

    New entries get their member's permissions if the stream `has_modes`, and otherwise the umask's. Existing directories keep their
    permissions, and replaced files those for reading and writing.
    The member named `warnings_file` is not extracted. It lists what the archive omits.
    `keep` gets the directory with the extracted files, and the names of those that would replace different ones. It chooses the names
    at which the existing files stay, and those are returned.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".drigs-partial-", dir=directory) as temporary:
        with reporting_interruption():
            with tarfile.open(fileobj=stream, mode="r|") as archive:
                for member in archive:
                    _write(archive, member, Path(temporary), has_modes)
                members = {directory / it.name: it for it in archive if it.name != warnings_file}
            # `tarfile` accepts an archive that is cut between two members, but HTTP does not.
            stream.read()
        if warnings_file and (listed := Path(temporary, warnings_file)).exists():
            for warning in json.loads(listed.read_bytes()):
                warnings.warn(warning, stacklevel=4)
            listed.unlink()
        moves = {source.relative_to(temporary): (source, target) for source, target in _moves(Path(temporary), directory)}
        kept: list[Path] = []
        if keep and (different := sorted(name for name, (new, old) in moves.items() if os.path.lexists(old) and not _is_same(new, old))):
            kept = keep(Path(temporary), different)
        for name in kept:
            del moves[name]
        added = [it for it in members if not os.path.lexists(it)]
        for source, target in moves.values():
            if target.is_file() and not source.is_symlink():
                # Windows syncs only a file that is open for writing.
                with source.open("r+b" if sys.platform == "win32" else "rb") as file:
                    os.fsync(file.fileno())
                # A private file stays private.
                old_mode = target.stat().st_mode
                source.chmod(old_mode & 0o666 | source.stat().st_mode & 0o111 & old_mode >> 2)
            source.replace(target)
    # A directory comes after its contents, which its mode may put out of reach.
    for path in sorted(added, reverse=True):
        if _is_directory(path):
            _set_time(path, members[path])
        if has_modes and sys.platform != "win32" and not path.is_symlink():
            # A directory keeps the setgid bit that it has inherited here.
            path.chmod(members[path].mode & 0o777 | path.stat().st_mode & 0o2000)
    return kept


def unchanged(upload: BinaryIO, extracted: Path, names: Iterable[Path], has_tasks: bool) -> list[Path]:
    """Returns those of the `names` in `extracted` that equal their member of the tar stream `upload`.

    With `has_tasks`, each name starts with the directory of a task, which `upload` lacks.
    """
    copies: dict[Path, list[Path]] = {}
    for name in names:
        copies.setdefault(Path(*name.parts[has_tasks:]), []).append(name)
    found: list[Path] = []
    with reporting_interruption():
        with tarfile.open(fileobj=upload, mode="r|") as archive:
            for member in archive:
                if (same_name := copies.get(Path(member.name))) and not member.isdir():
                    contents = archive.extractfile(member) if member.isfile() else None
                    version = _digest(contents) if contents else Path(member.linkname)
                    found += [it for it in same_name if _version(extracted / it) == version]
        upload.read()
    return sorted(found)


def _is_same(new: Path, old: Path) -> bool:
    if new.is_symlink() or old.is_symlink():
        return new.is_symlink() and old.is_symlink() and os.readlink(new) == os.readlink(old)
    return os.access(old, os.R_OK) and filecmp.cmp(new, old, shallow=False)


def _version(path: Path) -> Path | bytes:
    """Returns the target of a link, or the hash of a file."""
    if path.is_symlink():
        return Path(os.readlink(path))
    with path.open("rb") as file:
        return _digest(file)


def _digest(contents: IO[bytes]) -> bytes:
    digest = hashlib.sha256()
    while piece := contents.read(1 << 20):
        digest.update(piece)
    return digest.digest()


def _write(archive: tarfile.TarFile, member: tarfile.TarInfo, root: Path, has_modes: bool) -> None:
    if sys.platform == "win32" and any(NOT_ON_WINDOWS.search(it) for it in member.name.split("/") if it != "."):
        raise DrigsError(f"{member.name!r} is not a valid file name on Windows; get the file with read_artifact()")
    name = Path(member.name)
    path = root / name
    if name.anchor or ".." in name.parts or any((root / parent).is_symlink() for parent in name.parents):
        raise DrigsError(f"refusing to extract {member.name!r}, which points outside the directory being extracted")
    path.parent.mkdir(parents=True, exist_ok=True)
    if not member.isdir() and os.path.lexists(path) and path.name not in os.listdir(path.parent):
        raise DrigsError(f"{member.name!r} and another file have the same name on this disk, which ignores case; use read_artifact()")
    mode = member.mode & 0o777 if has_modes else 0o777 if member.isdir() or member.mode & 0o100 else 0o666
    if member.isdir():
        path.mkdir(mode | 0o700, exist_ok=True)
    elif member.issym() and _stays_inside(name, Path(member.linkname)):
        _link(path, member)
        if os.utime in os.supports_follow_symlinks:
            _set_time(path, member, follow_symlinks=False)
    elif member.isfile() and (contents := archive.extractfile(member)):
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode | 0o600), "wb") as file:
            _copy_with_holes(contents, file)
        _set_time(path, member)
    else:
        raise DrigsError(f"refusing to extract {member.name!r}, which is a special file or a link that points outside the target directory")


def _copy_with_holes(contents: IO[bytes], file: BinaryIO) -> None:
    while piece := contents.read(1 << 20):
        if ZEROS not in piece:
            file.write(piece)
            continue
        for start in range(0, len(piece), len(ZEROS)):
            if piece.startswith(ZEROS, start):
                file.seek(len(ZEROS), os.SEEK_CUR)
            else:
                file.write(piece[start : start + len(ZEROS)])
    file.truncate()


def _set_time(path: Path, member: tarfile.TarInfo, follow_symlinks: bool = True) -> None:
    # `member.mtime` is a float, which has too few digits for nanoseconds.
    time = int(Decimal(member.pax_headers.get("mtime", member.mtime)).scaleb(9))
    os.utime(path, ns=(time, time), follow_symlinks=follow_symlinks)


def _link(path: Path, member: tarfile.TarInfo) -> None:
    try:
        path.symlink_to(member.linkname.replace("/", os.sep))
    except OSError as error:
        if sys.platform == "win32":
            remedy = "turn on Developer Mode in Windows, or download the link's target"
            raise DrigsError(f"cannot create the symbolic link {member.name!r}: {error.strerror}; {remedy}") from error
        raise


def _stays_inside(link: Path, target: Path) -> bool:
    """`..` is allowed only at the start of a target, because the meaning of `a/..` depends on whether `a` is another link."""
    descent = list(itertools.dropwhile(lambda part: part == "..", target.parts))
    return not target.anchor and ".." not in descent and target.parts.count("..") < len(link.parts)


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

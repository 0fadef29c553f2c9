"""Finds the chunks of job data in a controller's data directory, in packs and in files of their own."""

from __future__ import annotations

import contextlib
import struct
from pathlib import Path
from typing import NamedTuple

MAGIC = b"DRIGSPACK\x01"
RECORD = struct.Struct("<32sI")


class Copy(NamedTuple):
    path: Path
    offset: int
    size: int

    def read(self) -> bytes:
        with self.path.open("rb") as file:
            file.seek(self.offset)
            return file.read(self.size)

    def corrupt(self) -> None:
        data = self.read()
        with self.path.open("r+b") as file:
            file.seek(self.offset + self.size // 2)
            file.write(bytes([data[self.size // 2] ^ 1]))


def copies(data_dir: Path) -> dict[str, list[Copy]]:
    """Returns the copies of each chunk by `OWNER/HASH`."""
    found: dict[str, list[Copy]] = {}
    for path in data_dir.glob("blobs/*/*/*"):
        with contextlib.suppress(FileNotFoundError):
            for name, copy in _contents(path):
                found.setdefault(f"{path.parts[-3]}/{name}", []).append(copy)
    return found


def _contents(path: Path) -> list[tuple[str, Copy]]:
    if "#" in path.name:
        return []
    if path.parent.name != "packs":
        return [(path.name, Copy(path, 0, path.stat().st_size))]
    offset, contents = len(MAGIC) + int(path.suffix[1:]) * RECORD.size, []
    for digest, size in RECORD.iter_unpack(Copy(path, 0, offset).read().removeprefix(MAGIC)):
        contents.append((digest.hex(), Copy(path, offset, size)))
        offset += size
    return contents

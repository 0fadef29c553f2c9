"""Describes the submitter's directory, as `src/core/model/jobs/directory.rs` defines."""

from __future__ import annotations

import ctypes
import hashlib
import os
import re
import select
from pathlib import Path

#: The magic numbers of file systems, as in `src/client/spec/directory_identity.rs`.
DISKS = (0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0xCA451A4E, 0x794C7630, 0x73717368)
MEMORY = (0x01021994, 0x858458F6, 0x0187)
FUSE = 0x65735546
MIN_HANDLE_BYTES, MAX_HANDLE_BYTES = 8, 128
AT_FDCWD, AT_SYMLINK_FOLLOW = -100, 0x400


def identity(path: str) -> dict[str, object] | None:
    """Returns the fields of a `DirectoryId`, or `None` if this machine lacks the directory."""
    inside, libc = os.fsencode(os.path.join(path, ".")), ctypes.CDLL(None)
    # `struct statfs` begins with the magic number.
    file_system = (ctypes.c_ulong * 32)()
    try:
        status = os.stat(inside)
    except (OSError, ValueError):
        return None
    if libc.statfs(inside, file_system):
        return None
    magic = file_system[0] & 0xFFFFFFFF
    storage = "disk" if magic in DISKS else "memory" if magic in MEMORY else "network"
    return {
        "path": path,
        "host": os.uname().nodename,
        "machine": hashlib.sha256(f"drigs {_read('/etc/machine-id')}".encode()).hexdigest()[:16],
        "boot": _read("/proc/sys/kernel/random/boot_id"),
        "kernel": _kernel_start(),
        "storage": storage,
        "device": status.st_dev,
        "inode": status.st_ino,
        "handle": "" if magic == FUSE else _handle(libc, inside),
        "source": _source(status.st_dev) if storage == "network" else "",
        "changed": max(status.st_ctime_ns, 0),
        "is_writable": os.access(path, os.W_OK),
    }


def project_path(top: str) -> str:
    """Returns the path at which jobs see the project that is at `top` here, as `project_path` in `own_directory.rs` does."""
    number = 0xCBF29CE484222325
    for byte in os.fsencode(top):
        number = (number ^ byte) * 0x100000001B3 % 2**64
    name = re.sub('[\x00-\x1f\x7f-\x9f\ud800-\udfff:,/\\\\"]', "_", os.path.basename(top)[:60])
    return f"/run/drigs-projects/{number:016x}/{name or 'project'}"


def _kernel_start() -> int:
    with select.epoll() as poller:
        time = os.fstat(poller.fileno()).st_ctime_ns
    return time if time > 0 and time % 1_000_000 else 0


def _handle(libc: ctypes.CDLL, path: bytes) -> str:
    # `struct file_handle`: its length, its type and its bytes.
    handle = (ctypes.c_uint32 * (2 + MAX_HANDLE_BYTES // 4))(MAX_HANDLE_BYTES)
    call = getattr(libc, "name_to_handle_at", None)
    if call is None or call(AT_FDCWD, path, handle, ctypes.byref(ctypes.c_int()), AT_SYMLINK_FOLLOW) or handle[0] < MIN_HANDLE_BYTES:
        return ""
    return bytes(handle)[8 : 8 + handle[0]].hex()


def _source(device: int) -> str:
    found = re.search(rf"^\d+ \d+ {os.major(device)}:{os.minor(device)} .*? - \S+ (\S+)", _read("/proc/self/mountinfo"), re.MULTILINE)
    source = found[1] if found else ""
    is_remote = source.startswith("//") or ":" in source
    return source if is_remote and not source.removeprefix("//").startswith(("localhost", "127.", "[::1]")) else ""


def _read(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""

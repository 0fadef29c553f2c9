"""Describes the submitter's directory and shell, as `directory.rs` and `shell_variables.rs` in `src/core/model/jobs` define."""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
import re
import select
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

DIRECTORY_ID, SHELL_VARIABLES = "DRIGS_DIRECTORY_ID", "DRIGS_SHELL_VARIABLES"
SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "NLTK_DATA")
INSTALLATIONS = ("CUDA_HOME", "CUDA_PATH", "PYTHONUSERBASE")
CACHES = ("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRANSFORMERS_CACHE", "TORCH_HOME", "KERAS_HOME", "XDG_CACHE_HOME")
SWITCHES = ("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE", "WANDB_MODE")
#: The magic numbers of file systems, as in `src/client/spec/directory_identity.rs`.
DISKS = (0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0xCA451A4E, 0x794C7630, 0x73717368)
MEMORY = (0x01021994, 0x858458F6, 0x0187)
FUSE = 0x65735546
MIN_HANDLE_BYTES, MAX_HANDLE_BYTES = 8, 128
AT_FDCWD, AT_SYMLINK_FOLLOW = -100, 0x400


def identity(path: str, allows_copies: bool) -> str | None:
    """Returns the value of `DRIGS_DIRECTORY_ID`, or `None` if this machine lacks the directory."""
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
    fields = {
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
        "is_writable": _is_writable(path),
        "allows_copies": allows_copies,
    }
    return json.dumps(fields, separators=(",", ":"))


def shell_variables(shell: Mapping[str, str], is_set: Callable[[str], bool], roots: Sequence[str], allows_copies: bool) -> str:
    """Returns the value of `DRIGS_SHELL_VARIABLES`, without the variables for which `is_set` holds. `roots` are the Python environments."""
    values, access = {}, {}
    for name in (*SEARCH_PATHS, *INSTALLATIONS, *CACHES, *SWITCHES):
        value = shell.get(name, "")
        if not value or is_set(name) or re.search("[\x00-\x1f\x7f-\x9f\ud800-\udfff]", value):
            continue
        values[name] = value
        for path in value.split(":") if name in SEARCH_PATHS else [value]:
            found = _access(path) if path.startswith("/") and name not in SWITCHES else "read"
            if found != "read" and (found != "write" or name in CACHES):
                access[path] = found
    paths = [] if allows_copies else [*roots, *values.get("PYTHONPATH", "").split(":")]
    code = [json.loads(text) for it in paths if it.startswith("/") and (text := identity(it, False))]
    return json.dumps({"values": values, "access": access, "code": code}, separators=(",", ":"))


def _kernel_start() -> int:
    with select.epoll() as poller:
        time = os.fstat(poller.fileno()).st_ctime_ns
    return time if time > 0 and time % 1_000_000 else 0


def _access(path: str) -> str:
    if not os.path.exists(path):
        parent = next((it for it in Path(path).parents if os.path.exists(it)), None)
        return "create" if parent and _is_writable(str(parent)) else "none"
    if os.path.isdir(path) and not os.path.isdir(os.path.join(path, ".")):
        return "none"
    return "write" if _is_writable(path) else "read"


def _is_writable(path: str) -> bool:
    return os.access(path, os.W_OK)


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

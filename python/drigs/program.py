"""Finds the `drigs` program, which the wheel brings along."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

# Read at import, because the first call of `sysconfig` is not thread-safe before Python 3.12.
_SCRIPTS = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", f"{os.name}_user")]


def find() -> str:
    """DRIGS_BIN, or what was installed with this package, or what is on the path."""
    found = os.environ.get("DRIGS_BIN") or next(_installed(), None) or shutil.which("drigs")
    if found is None and sys.platform != "linux":
        raise FileNotFoundError("cannot find the `drigs` program: this wheel has only the Python client (docs/guide/laptops.md)")
    if found is None:
        raise FileNotFoundError("cannot find the `drigs` program: install the DRIGS wheel (docs/administration/install.md), or set DRIGS_BIN to its path")
    return found


def own() -> str | None:
    """Returns DRIGS_BIN or the program that was installed with this package, if it has the package's version."""
    if sys.platform != "linux":
        return None
    named = os.environ.get("DRIGS_BIN")
    for path in [shutil.which(named) or named] if named else _installed():
        with contextlib.suppress(OSError):
            if _version_of(os.path.abspath(path), os.stat(path).st_ctime_ns) == ["drigs", version()]:
                return os.path.abspath(path)
    return None


def version() -> str:
    return str(sys.modules["drigs"].__version__)


def main() -> None:
    """`python -m drigs` is `drigs`."""
    try:
        program = find()
    except FileNotFoundError as error:
        sys.exit(f"drigs: {error}")
    os.execv(program, [program, *sys.argv[1:]])


def _installed() -> Iterator[str]:
    packages = Path(__file__).parent.parent
    # `pip install --target DIR` puts it in DIR/bin, and `uv run --with` in another prefix than the interpreter's.
    beside = [str(it / "bin") for it in (packages, *(packages.parents[2:3] if packages.name == "site-packages" else ()))]
    return (path for place in [*beside, *_SCRIPTS] if (path := shutil.which("drigs", path=place)))


@functools.cache
def _version_of(path: str, changed: int) -> list[str]:
    """`changed` is part of the cache's key, because an upgrade can replace the program while Python runs."""
    return os.fsdecode(subprocess.run([path, "-V"], stdin=subprocess.DEVNULL, capture_output=True).stdout).split()

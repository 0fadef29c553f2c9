"""Finds the `drigs` program, which the wheel brings along."""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from pathlib import Path


def find() -> str:
    """DRIGS_BIN, or what was installed with this package, or what is on the path."""
    if os.environ.get("DRIGS_BIN"):
        return os.environ["DRIGS_BIN"]
    scripts = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", f"{os.name}_user")]
    # `pip install --target DIR` puts it in DIR/bin.
    beside = str(Path(__file__).parent.parent / "bin")
    found = next((path for place in [*scripts, beside] if (path := shutil.which("drigs", path=place))), None)
    found = found or shutil.which("drigs")
    if found is None and sys.platform != "linux":
        raise FileNotFoundError("cannot find the `drigs` program: this wheel has only the Python client (docs/guide/laptops.md)")
    if found is None:
        raise FileNotFoundError("cannot find the `drigs` program: install the DRIGS wheel (docs/administration/install.md), or set DRIGS_BIN to its path")
    return found


def main() -> None:
    """`python -m drigs` is `drigs`."""
    try:
        program = find()
    except FileNotFoundError as error:
        sys.exit(f"drigs: {error}")
    os.execv(program, [program, *sys.argv[1:]])

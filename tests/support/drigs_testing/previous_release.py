"""The previous release, from which a running cluster can be upgraded."""

import os
import subprocess
from pathlib import Path

from .paths import ROOT

COMMIT = "cc2165c3"
LEVEL = 31


def source() -> Path:
    """Checks the release out of git, and returns its directory."""
    directory = ROOT / "target/releases" / COMMIT
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "x"], input=subprocess.check_output(["git", "archive", COMMIT], cwd=ROOT), cwd=directory, check=True)
    return directory


def build(directory: Path) -> Path:
    """Builds `drigs` in a checkout, and returns the program."""
    subprocess.run(["cargo", "build", "--locked", "--bin", "drigs", "--target-dir", directory / "target"], cwd=directory, check=True)
    return directory / "target/debug/drigs"


def program() -> Path:
    """Returns the release's `drigs`. Builds it, unless DRIGS_OLD_BIN names it."""
    return Path(os.environ.get("DRIGS_OLD_BIN") or build(source())).resolve()

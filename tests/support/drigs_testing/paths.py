"""Locations of the repository, the built programs and the third-party tools."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# The virtual environment that `.ci/tools` creates.
TOOLS = Path(os.environ.get("DRIGS_TEST_TOOLS", ROOT / "target/test-tools"))
# The virtual environment with the large packages that `.ci/extended` creates.
VENV = Path(os.environ.get("DRIGS_TEST_CACHE", ROOT / "target/test-cache")) / "venv"


def drigs_program(profile):
    """Returns $DRIGS_BIN, or else the `drigs` that cargo builds for `profile`, which is "debug" or "release"."""
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    return Path(os.environ.get("DRIGS_BIN", target / profile / "drigs")).resolve()


DRIGS = drigs_program("debug")

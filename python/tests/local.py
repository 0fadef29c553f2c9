"""One server for all tests of a run."""

from __future__ import annotations

import functools
import os

from drigs_testing import DRIGS

import drigs

os.environ.setdefault("DRIGS_BIN", str(DRIGS))


@functools.cache
def controller() -> drigs.LocalController:
    return drigs.LocalController(gpus="simulated:2xT4")

"""Lets a program under test wait while the test kills the leader."""

import os
import time
from pathlib import Path


def until(condition):
    while not condition():
        time.sleep(0.1)


def midway(name):
    """Creates the file `midway-NAME` in the test's directory, and returns once the test has created `continue`."""
    directory = Path(os.environ["TEST_DIRECTORY"])
    (directory / f"midway-{name}").touch()
    until((directory / "continue").exists)

"""The record of when each module of .ci/extended last passed."""

import fcntl
import os
import re
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from job_queue import Result

NEVER = "no recorded pass"


class Passes:
    """A text file with one line for each module: its name, then its last pass."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def record(self, result: Result, output: str, version: str) -> None:
        """Records a pass. After a failure, the module keeps its last pass."""
        with self._path.open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            passes = {result.job.name: NEVER} | self._read()
            if not result.error:
                skips = len(re.findall(r"SKIPPED .+: ", output))
                text = f"{time.strftime('%F', time.gmtime())} at {version}, in {result.wall:.0f} s"
                passes[result.job.name] = f"{text}, {skips} skipped" if skips else text
            file.truncate(0)
            file.writelines(f"{_line(*it)}\n" for it in sorted(passes.items()))

    def describe(self, names: Iterable[str]) -> list[str]:
        """Returns a line for each name, or for each of its parts that has run."""
        passes = self._read()
        parts = (part for name in names for part in [it for it in passes if it.startswith(f"{name}/")] or [name])
        return [_line(part, passes.get(part, NEVER)) for part in parts]

    def _read(self) -> dict[str, str]:
        return dict(re.findall(r"^(\S+) +(.+)$", self._path.read_text(), re.MULTILINE)) if self._path.exists() else {}


def checkout_version() -> str:
    """Returns the commit, and says so if the tests run anything else."""
    if not Path(".git").exists():
        return "an unknown commit"
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()
    if os.environ.get("DRIGS_BIN"):
        return f"{commit} with DRIGS_BIN"
    changes = subprocess.check_output(["git", "status", "--porcelain", "--", ":!.ci/extended-passes"])
    return f"{commit} with changes" if changes else commit


def _line(name: str, text: str) -> str:
    return f"{name:40} {text}"

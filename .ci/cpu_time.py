"""Counts the CPU time of a process and of all that it starts."""

import contextlib
import os
import tempfile
from pathlib import Path

# This hierarchy only counts, so tests that manage cgroups of their own are not affected.
HIERARCHY = Path("/sys/fs/cgroup/cpuacct")


class CpuMeter:
    """A cgroup of the `cpuacct` controller.

    Unlike `wait4`, it also counts detached processes, and those that die with their PID namespace.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @classmethod
    def create(cls) -> "CpuMeter | None":
        """Returns None if the machine has no such controller, or this user may not use it."""
        try:
            rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
            own = [path for _, controllers, path in rows if controllers == "cpuacct"]
            return cls(Path(tempfile.mkdtemp(prefix="drigs-ci-", dir=f"{HIERARCHY}{own[0]}"))) if own else None
        except OSError:
            return None

    def enter(self) -> None:
        """Counts the calling process from now on."""
        (self._directory / "cgroup.procs").write_text(str(os.getpid()))

    def finish(self) -> float:
        """Returns the seconds, and removes the cgroup. Processes that are still there move to its parent."""
        seconds = int((self._directory / "cpuacct.usage").read_text()) / 1e9
        for pid in (self._directory / "cgroup.procs").read_text().split():
            with contextlib.suppress(OSError):
                (self._directory.parent / "cgroup.procs").write_text(pid)
        with contextlib.suppress(OSError):
            self._directory.rmdir()
        return seconds

#!/usr/bin/env python3
"""Compares the latency of `sbatch --wait`, `srun` and `squeue` on DRIGS and on Debian's Slurm. Needs root, `slurm-wlm` and `ip`.

Both clusters have two nodes and are measured in turns. DRIGS has three controllers; Slurm has one, and no accounting.

    DRIGS_BIN=target/release/drigs benches/slurm.py
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/slurm"))
from drigs_testing import wait_for
from harness import SlurmCluster
from real_slurm import RealSlurm

TARGET_RATIO = 0.8


class System:
    """A cluster, and the thread that is in the cluster's namespaces."""

    def __init__(self, stack: contextlib.ExitStack, start: Callable[[], Any]) -> None:
        self.thread = stack.enter_context(ThreadPoolExecutor(1))
        self.cluster = self.thread.submit(start).result()
        stack.callback(lambda: self.thread.submit(self.cluster.close).result())

    def run(self, *command: str) -> tuple[float, int]:
        """Returns the seconds that a command took, and the number of lines that it printed."""

        def timed() -> tuple[float, int]:
            start = time.perf_counter()
            output = subprocess.check_output(command, env=self.cluster.env, cwd=self.cluster.shared, stdin=subprocess.DEVNULL)
            return time.perf_counter() - start, output.count(b"\n")

        return self.thread.submit(timed).result()

    def measure(self, command: str, lines: int, when_idle: bool) -> float:
        if when_idle:
            wait_for("the last job to end", lambda: self.run("squeue", "--noheader")[1] == 0, interval=0.2)
        seconds, printed = self.run(*command.split())
        if printed != lines:
            sys.exit(f"`{command}` printed {printed} lines instead of {lines}")
        return seconds


def compare(systems: list[System], runs: int, command: str, lines: int, when_idle: bool = True) -> float:
    rounds = [[system.measure(command, lines, when_idle) for system in systems] for _ in range(runs)]
    drigs, slurm = (statistics.median(times) * 1000 for times in zip(*rounds, strict=True))
    print(f"{command}: drigs {drigs:.1f} ms, slurm {slurm:.1f} ms, ratio {drigs / slurm:.2f} (median of {runs})", flush=True)
    return float(drigs / slurm)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=10_000, help="held jobs that squeue lists (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=11, help="runs per command and system (default: %(default)s)")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        # By default, Slurm may wait three seconds before it schedules a batch job.
        systems = [System(stack, SlurmCluster), System(stack, lambda: RealSlurm(settings=["SchedulerParameters=batch_sched_delay=0"]))]
        ratios = [compare(systems, args.runs, "sbatch --wait --wrap=true", 1), compare(systems, args.runs, "srun true", 0)]
        print(f"submitting {args.jobs} held jobs to each system", flush=True)
        for system in systems:
            system.run("sh", "-c", f"seq {args.jobs} | xargs -P 4 -I N sbatch --hold --job-name=job-N --wrap=true")
        ratios.append(compare(systems, args.runs, "squeue", args.jobs + 1, when_idle=False))
    if max(ratios) > TARGET_RATIO:
        sys.exit(f"a ratio is above the target of {TARGET_RATIO}")


if __name__ == "__main__":
    main()

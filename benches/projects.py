#!/usr/bin/env python3
"""Measures what a cached dataset adds to a job's start.

Needs root, and space for the dataset in $TMPDIR. DRIGS_BIN names the program.
Exits with 1 if a result misses its target.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import DRIGS, Lab, wait_for

MB = 1_000_000
MAX_DATASET_SECONDS = 0.2
#: A job's own records take some space.
MAX_GROWTH = MB
TIMEOUT = 3600
ON_WORKER = ["-l", "isolated=yes"]


def add_worker(lab: Lab, client: Path, data: Path) -> None:
    """Starts a worker that cannot see the client's directory."""
    hide = ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs hidden "$0"; exec "$@"', client]
    flags = ["--name", "isolated", "--label", "isolated=yes", "--gpus", "none", "--run-as", "agent", "--data-dir", data]
    lab.spawn(*hide, DRIGS, "worker", "--join", lab.env["DRIGS_CONTROLLERS"], *flags, stderr=subprocess.DEVNULL)
    wait_for("the worker", lambda: "isolated" in lab.drigs("workers").stdout)


def first_line(lab: Lab, *command: object, cwd: Path) -> float:
    """Returns the seconds until the command prints `ready`, which can follow the output of a build."""
    started = time.monotonic()
    process = lab.spawn(*command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert "ready\n" in process.stdout, command
    seconds = time.monotonic() - started
    assert process.wait(TIMEOUT) == 0, command
    return seconds


def compare(title: str, runs: int, base: Callable[[], float], other: Callable[[], float]) -> float:
    """Runs both alternately, after a round that fills the caches. Returns the difference of their medians."""
    rounds = [(base(), other()) for _ in range(runs + 1)][1:]
    first, second = (statistics.median(times) for times in zip(*rounds, strict=True))
    print(f"{title}: {first:.3f} s and {second:.3f} s, difference {second - first:+.3f} s, ratio {second / first:.2f}")
    return float(second - first)


def dataset(lab: Lab, client: Path, data: Path, megabytes: int, runs: int) -> bool:
    lab.drigs("dataset", "create", "large", "--command", f"head -c {megabytes * MB} /dev/zero | split -b {MB} -a 6")

    def job(*flags: str, script: str = "") -> Callable[[], float]:
        return lambda: first_line(lab, DRIGS, "run", *ON_WORKER, *flags, "--", "sh", "-ec", f"{script}echo ready", cwd=client)

    def disk_usage() -> int:
        return int(lab.run("du", "-s", "-B1", data, check=False).stdout.split()[0])

    with_data = job("--dataset", "large=data", script="test -s data/xaaaaaa; ")
    with_data()
    before = disk_usage()
    with_data()
    growth = disk_usage() - before
    print(f"The second job adds {growth / MB:.2f} MB to the worker's {before / MB:.0f} MB.")
    added = compare(f"without and with a dataset of {megabytes} MB", runs, job(), with_data)
    return added < MAX_DATASET_SECONDS and growth < MAX_GROWTH


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--dataset-mb", type=int, default=5000, help="size of the dataset")
    parser.add_argument("--runs", type=int, default=7, help="number of measured rounds")
    args = parser.parse_args()
    if min(args.dataset_mb, args.runs) < 1:
        parser.error("--dataset-mb and --runs must be at least 1")
    with tempfile.TemporaryDirectory(prefix="drigs-bench-") as root, Lab("--workers", "1") as lab:
        client, data = Path(root, "client"), Path(root, "worker")
        client.mkdir()
        add_worker(lab, client, data)
        return 0 if dataset(lab, client, data, args.dataset_mb, args.runs) else 1


if __name__ == "__main__":
    sys.exit(main())

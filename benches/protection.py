#!/usr/bin/env python3
"""Compares the rate of short tasks with that of an older program, and times `drigs cancel -u` against the submission of the same jobs.

Run it as root, so that each task gets its cgroups and its own /dev/shm. DRIGS_BIN names the new program. All files go to TMPDIR.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import Lab, drigs_program

DRIGS = drigs_program("release")
SIZE = ["--controllers", "3", "--workers", "1", "--cpus", str(len(os.sched_getaffinity(0))), "--gpus", "none"]
TARGET_RATIO = 0.95
BATCH = 500


def rate(program: Path, tasks: int, directory: Path) -> float:
    os.sync()
    env = {"PATH": os.environ["PATH"], "DRIGS_LIMITS": "true", "TMPDIR": tempfile.gettempdir()}
    with Lab(*SIZE, program=program, env=env, directory=directory) as lab:
        lab.drigs("run", "--", "true")
        start = time.perf_counter()
        lab.drigs("submit", "--wait", "--array", f"1-{tasks}", "--", "true")
        return tasks / (time.perf_counter() - start)


def cancel(batches: int) -> None:
    body = json.dumps({"jobs": [{"spec": {"execution": {"entrypoint": "true"}}}] * BATCH}).encode()
    with Lab(*SIZE, program=DRIGS) as lab:
        lab.drigs("worker", "drain", "worker-1")
        headers = {"Authorization": f"Bearer {lab.token('bob')}", "Content-Type": "application/json"}
        start = time.perf_counter()
        for _ in range(batches):
            with urllib.request.urlopen(urllib.request.Request(f"{lab.url}/v1/batches", body, headers)) as answer:
                if not all("accepted" in it for it in json.load(answer)["jobs"]):
                    sys.exit("a job was rejected")
        submitted = time.perf_counter()
        lab.drigs("cancel", "-u", "bob", "--yes")
        seconds = time.perf_counter() - submitted
        if lab.json("jobs"):
            sys.exit("a job was not cancelled")
    print(f"cancelled {batches * BATCH} jobs in {seconds:.1f} s, {seconds / (submitted - start):.2f} x the time of their submission")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old_program", type=Path)
    parser.add_argument("--tasks", type=int, default=3000, help="tasks in each run (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=5, help="runs of each program (default: %(default)s)")
    parser.add_argument("--batches", type=int, default=200, help=f"batches of {BATCH} jobs to cancel (default: %(default)s)")
    args = parser.parse_args()
    ratios = []
    # All files are deleted at the end, because ext4 without a journal creates files slowly soon after many were deleted.
    with tempfile.TemporaryDirectory() as top:
        for run in range(args.runs):
            programs = [("new", DRIGS), ("old", args.old_program.resolve())][:: -1 if run % 2 else 1]
            rates = {name: rate(program, args.tasks, Path(top, f"{name}-{run}")) for name, program in programs}
            ratios.append(rates["new"] / rates["old"])
            print(f"{rates['new']:.0f} and {rates['old']:.0f} tasks per second: {ratios[-1]:.2f}", flush=True)
    print(f"median ratio: {statistics.median(ratios):.2f}", flush=True)
    if args.batches:
        cancel(args.batches)
    if statistics.median(ratios) < TARGET_RATIO:
        sys.exit(f"the ratio is below the target of {TARGET_RATIO}")


if __name__ == "__main__":
    main()

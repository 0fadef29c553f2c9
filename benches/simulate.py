#!/usr/bin/env python3
"""Compares how long two `drigs` programs take to simulate a trace, and the mean job completion times that they report.

The programs run in turns. The simulated cluster is that of the Muri traces: 64 GPUs, and any job may be preempted.

    benches/simulate.py old/drigs target/release/drigs muri/trace1.csv
"""

import argparse
import json
import resource
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass
from typing import Any


@dataclass
class Run:
    seconds: float
    cpu_seconds: float
    # The report of each policy, as `drigs simulate --output json` prints it.
    reports: list[dict[str, Any]]


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def simulate(program: str, args: argparse.Namespace) -> Run:
    flags = ["--cluster", args.cluster, "--preemptions", args.preemptions, "--compare", args.compare, "--output", "json"]
    start, cpu_start = time.perf_counter(), children_cpu_seconds()
    result = subprocess.run([program, "simulate", args.trace, *flags], capture_output=True, text=True, check=False)
    seconds = time.perf_counter() - start
    if result.returncode != 0:
        sys.exit(f"{program} failed: {result.stderr.strip()}")
    return Run(seconds, children_cpu_seconds() - cpu_start, json.loads(result.stdout))


def compare_reports(old: Run, new: Run) -> list[str]:
    """Prints the completion times of each policy. Returns the policies with which the new program is worse."""
    worse = []
    for before, after in zip(old.reports, new.reports, strict=True):
        old_ms, new_ms = before["jct_ms"]["mean"], after["jct_ms"]["mean"]
        same = "identical" if before == after else "different"
        print(f"{after['policy']}: mean completion time old {old_ms / 1000:,.0f} s, new {new_ms / 1000:,.0f} s; the reports are {same}")
        if new_ms > old_ms or after["tasks"] < before["tasks"]:
            worse.append(after["policy"])
    return worse


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", help="the drigs program to compare with")
    parser.add_argument("new", help="the drigs program to measure")
    parser.add_argument("trace", help="the job trace")
    parser.add_argument("--compare", default="srsf,las", help="the policies to simulate (default: %(default)s)")
    parser.add_argument("--cluster", default="8x8xV100", help="the simulated machines (default: %(default)s)")
    parser.add_argument("--preemptions", default="1000", help="how often a task may be preempted (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=3, help="runs per program (default: %(default)s)")
    parser.add_argument("--target", type=float, default=5.0, help="the lowest speedup that passes (default: %(default)s)")
    args = parser.parse_args()
    if args.runs < 1:
        parser.error("--runs must be at least 1")
    rounds = []
    for number in range(1, args.runs + 1):
        old, new = simulate(args.old, args), simulate(args.new, args)
        print(f"run {number}: old {old.seconds:.2f} s, new {new.seconds:.2f} s", flush=True)
        rounds.append((old, new))
    old_seconds, new_seconds = (statistics.median(run.seconds for run in runs) for runs in zip(*rounds, strict=True))
    speedup = old_seconds / new_seconds
    print(f"median of {args.runs}: old {old_seconds:.2f} s, new {new_seconds:.2f} s, {speedup:.1f} times as fast")
    # A program may simulate several policies in parallel. CPU time leaves that gain out.
    old_cpu, new_cpu = (statistics.median(run.cpu_seconds for run in runs) for runs in zip(*rounds, strict=True))
    print(f"CPU time: old {old_cpu:.2f} s, new {new_cpu:.2f} s, ratio {old_cpu / new_cpu:.1f}")
    if worse := compare_reports(*rounds[-1]):
        sys.exit(f"jobs complete later, or fewer complete, with {', '.join(worse)}")
    if speedup < args.target:
        sys.exit(f"the speedup is below the target of {args.target}")


if __name__ == "__main__":
    main()

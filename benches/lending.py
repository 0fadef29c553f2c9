#!/usr/bin/env python3
"""Compares how `drigs` programs use reserved GPUs, on a Muri trace without time limits in which half of the jobs are preemptible.

benches/lending.py muri/trace1.csv old/drigs target/release/drigs
"""

import argparse
import csv
import json
import random
import statistics
import subprocess
from datetime import UTC, datetime
from pathlib import Path

GPUS_PER_MACHINE = 8
SEEDS = range(3)


def job_lines(trace: Path, seed: int) -> str:
    choices, lines = random.Random(seed), []
    for row in csv.DictReader(trace.read_text().splitlines()):
        gpus = int(row["num_gpu"])
        submitted = datetime.fromtimestamp(1e9 + int(row["submit_time"]) // 1000, UTC)
        job = {
            "submitted_at": submitted.isoformat(),
            "run_time": f"{row['duration']}ms",
            "gpus": gpus,
            "nodes": max(1, gpus // GPUS_PER_MACHINE),
            "preemptible": choices.random() < 0.5,
        }
        # A preemptible job's first start can be early and short, so only the others show a delay.
        is_wide = gpus > GPUS_PER_MACHINE and not job["preemptible"]
        lines.append(json.dumps({**job, "user": "wide" if is_wide else "other"}))
    return "\n".join(lines)


def measure(program: str, jobs: str) -> dict[str, float]:
    command = [program, "simulate", "-", "--cluster=8x8xV100", "--order=fifo", "-ojson"]
    (report,), users = (
        json.loads(subprocess.run(command + flags, input=jobs, capture_output=True, text=True, check=True).stdout)
        for flags in ([], ["--by-user"])
    )
    wide = next(it for it in users if it["user"] == "wide")
    return {
        "% of GPUs allocated while jobs wait": statistics.mean(it["used"] for it in report["timeline"] if it["waiting"] >= 1),
        "mean wait of wide jobs, h": wide["wait_ms"]["mean"] / 3.6e6,
        "mean time to completion, h": report["jct_ms"]["mean"] / 3.6e6,
        "preemptions": report["preemptions"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path)
    parser.add_argument("programs", nargs="+")
    args = parser.parse_args()
    for program in args.programs:
        runs = [measure(program, job_lines(args.trace, seed)) for seed in SEEDS]
        print(program)
        for name in runs[0]:
            print(f"  {name}: {statistics.median(it[name] for it in runs):.1f}")


if __name__ == "__main__":
    main()

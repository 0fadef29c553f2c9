#!/usr/bin/env python3
"""Measures what snapshots cost a worker and a `--resumable` job, in a new lab each. Needs four times the size in $TMPDIR.

DRIGS_BIN=target/release/drigs benches/snapshot_cost.py --files 50000 500000 --mebibytes 5120
"""

import argparse
import contextlib
import os
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import Lab, wait_for

TIMEOUT = 3600
SMALL_FILES = """
import os, sys, time
for number in range(int(sys.argv[1])):
    if number % 1000 == 0:
        os.mkdir(f"part{number // 1000}")
    with open(f"part{number // 1000}/{number}.json", "wb") as file:
        file.write(os.urandom(200))
open("saved", "w").close()
time.sleep(1e6)
"""
# The process that measures the gaps uses no disk. The open log makes each snapshot suspend the job.
LARGE_FILE = """
import itertools, mmap, os, sys, time
if not os.fork():
    longest, last = 0, time.monotonic()
    for tick in itertools.count():
        time.sleep(0.002)
        now = time.monotonic()
        longest, last = max(longest, now - last), now
        if tick % 250 == 0:
            print(f"gap {longest:.4f}", flush=True)
with open("model.tmp", "wb") as file:
    for _ in range(int(sys.argv[1])):
        file.write(os.urandom(1 << 20))
os.rename("model.tmp", "model.bin")
memory = mmap.mmap(os.open("model.bin", os.O_RDWR), 0) if sys.argv[2] == "memory map" else bytearray(8)
with open("train.log", "a", buffering=1) as log:
    open("saved", "w").close()
    for step in itertools.count():
        memory[step * 1_000_003 % len(memory)] = step % 256
        print("step", step, file=log)
        time.sleep(0.01)
"""


@contextlib.contextmanager
def new_lab() -> Iterator[Lab]:
    with tempfile.TemporaryDirectory() as project, Lab("--controllers", "1", "--workers", "1") as lab:
        lab.cwd = project
        yield lab


def run_until_stored(lab: Lab, program: str, *args: object) -> str:
    """Starts a job, and returns it once its snapshot has the file `saved`."""
    Path(lab.cwd, "job.py").write_text(program)
    job: str = lab.submit("--resumable", "--files", ".", "--", "python3", "job.py", *args)

    def is_stored() -> bool:
        if lab.state(job) == "FAILED":
            sys.exit(lab.drigs("logs", job).stdout)
        return not lab.drigs("cp", "--checkpoint", f"{job}:saved", "-", check=False, timeout=TIMEOUT).returncode

    wait_for("the snapshot", is_stored, TIMEOUT, interval=3)
    return job


def cpu_seconds(process: Path) -> float:
    """Includes the children that the process has waited for."""
    return sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15])) / os.sysconf("SC_CLK_TCK")


def peak_megabytes(process: Path) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0]) * 1024 / 1e6


def measure_files(count: int, seconds: float) -> None:
    with new_lab() as lab:
        agent = Path(f"/proc/{lab.pids()['worker-1']}")
        empty, began = peak_megabytes(agent), time.monotonic()
        run_until_stored(lab, SMALL_FILES, count)
        stored_after, cpu = time.monotonic() - began, cpu_seconds(agent)
        time.sleep(seconds)
        print(
            f"{count} files: stored after {stored_after:.0f} s; the agent's peak is {peak_megabytes(agent):.0f} MB"
            f" ({empty:.0f} MB without a job); it uses {(cpu_seconds(agent) - cpu) / seconds:.1%} of a core while nothing changes",
            flush=True,
        )


def measure_suspension(kind: str, mebibytes: int, seconds: float) -> None:
    with new_lab() as lab:
        began = time.monotonic()
        job = run_until_stored(lab, LARGE_FILE, mebibytes, kind)
        stored_after = time.monotonic() - began
        time.sleep(seconds)
        gap = float(re.findall(r"gap (\S+)\n", lab.drigs("logs", job).stdout)[-1])
        print(f"{kind} of {mebibytes} MiB: stored after {stored_after:.0f} s; the job stood still for at most {gap:.3f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, nargs="*", default=[50_000, 500_000], help="numbers of small files")
    parser.add_argument("--mebibytes", type=int, nargs="*", default=[5120], help="sizes of the checkpoint and the memory map")
    parser.add_argument("--seconds", type=float, default=60, help="how long to go on measuring after the snapshot")
    args = parser.parse_args()
    for count in args.files:
        measure_files(count, args.seconds)
    for size in args.mebibytes:
        for kind in "checkpoint", "memory map":
            measure_suspension(kind, size, args.seconds)


if __name__ == "__main__":
    main()

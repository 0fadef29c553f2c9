#!/usr/bin/env python3
"""Measures what the worker spends on a task's TensorBoard log, beside many other files. Needs 1 GiB and 200,000 inodes in $TMPDIR.

DRIGS_BIN=target/release/drigs benches/watching.py
"""

import argparse
import json
import re
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import ROOT, Lab, wait_for

FILES = 100_000
# The number of files in each directory, and whether the task keeps adding files to the first.
LAYOUTS = {"one directory": (FILES, False), "one that changes": (FILES, True), "1,000 directories": (100, False), "one each": (1, False)}
# Each of 4,096 steps writes an image of the given size, and ten scalars.
TRAIN = """
import os, socket, sys, time
from event_writer import record

seconds, image, is_changing = float(sys.argv[1]), record("sample", 0, os.urandom(int(sys.argv[2]))), sys.argv[3] == "True"
os.mkdir("runs")
path, began = f"runs/events.out.tfevents.{int(time.time())}.{socket.gethostname()}.{os.getpid()}.0", time.monotonic()
for step in range(4096):
    with open(path, "ab") as file:
        file.write(image + b"".join(record(f"loss/{it}", step, step) for it in range(10)))
    if is_changing:
        open(f"0/new-{step}", "w").close()
    time.sleep(max(0, began + seconds * step / 4096 - time.monotonic()))
time.sleep(600)
"""


def usage(lab: Lab) -> tuple[float, float]:
    """Returns the CPU seconds of the only job's shim and watcher, and the peak resident MiB of these and the worker's agent."""
    seconds, peak, agent = 0.0, 0.0, lab.pids()["worker-1"]
    for process in Path("/proc").glob("[0-9]*"):
        try:
            name, working_dir = (process / "comm").read_text().strip(), (process / "cwd").readlink()
        except OSError:
            continue
        is_of_job = name in ("drigs-shim", "drigs-results") and working_dir.is_relative_to(lab.dir)
        if is_of_job:
            seconds += int((process / "schedstat").read_text().split()[0]) / 1e9
        if is_of_job or int(process.name) == agent:
            peak += int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0]) / 1024
    if not seconds:
        sys.exit("the job's shim was not found")
    return seconds, peak


def measure(lab: Lab, files: int, layout: tuple[int, bool], image_bytes: int, seconds: int) -> tuple[float, float]:
    """Returns the share of a core in percent, and the MiB."""
    with tempfile.TemporaryDirectory() as directory:
        for number in range(files):
            parent = Path(directory, str(number // layout[0]))
            parent.mkdir(exist_ok=True)
            (parent / f"{number}.jpeg").touch()
        command = ["python3", "-c", TRAIN, seconds, image_bytes, layout[1]]
        job = lab.submit("--chdir", directory, "-e", f"PYTHONPATH={ROOT}/tests/remote", "--", *command)
        began = time.monotonic()
        time.sleep(seconds)
        wait_for("the last step", lambda: json.loads(lab.drigs("results", job, "-o", "json").stdout)[0]["numbers"].get("loss/9") == 4095)
        (cpu, peak), elapsed = usage(lab), time.monotonic() - began
        lab.drigs("cancel", job)
        lab.wait_for_state(job, "CANCELLED")
        return 100 * cpu / elapsed, peak


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60, help="time in which the task writes its log")
    seconds = parser.parse_args().seconds
    with Lab("--workers", "1") as lab:
        share, base = measure(lab, 1, (1, False), 1, seconds)
        print(f"no images, no other files: {share:.2f} % of a core, {base:.0f} MiB")
        for name, layout in LAYOUTS.items():
            share, peak = measure(lab, FILES, layout, 256 << 10, seconds)
            print(f"1 GiB, {FILES} files in {name}: {share:.2f} % of a core, {peak:.0f} MiB; memory ratio {peak / base:.2f}", flush=True)


if __name__ == "__main__":
    main()

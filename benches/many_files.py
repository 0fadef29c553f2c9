#!/usr/bin/env python3
"""Measures the time and memory for datasets of many small files, in a new lab each. Needs two inodes for each file in $TMPDIR.

DRIGS_BIN=target/release/drigs benches/many_files.py 130000 1300000
"""

import argparse
import os
import re
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import DRIGS, Lab

FILE_BYTES, FILES_PER_DIRECTORY, TIMEOUT = 200, 1300, 3600


def measure(count: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as source, Lab("--workers", "1") as lab:
        for number in range(count):
            directory = f"{source}/n{number // FILES_PER_DIRECTORY:08}"
            if number % FILES_PER_DIRECTORY == 0:
                os.mkdir(directory)
            with open(f"{directory}/image_{number:09}.jpeg", "wb", buffering=0) as file:
                file.write(os.urandom(FILE_BYTES))
        began = time.monotonic()
        _, status, usage = os.wait4(lab.spawn(DRIGS, "dataset", "create", "images", source).pid, 0)
        if status:
            sys.exit("the upload failed")
        figures = {"upload, s": time.monotonic() - began, "client, MiB": usage.ru_maxrss / 1024}
        run = ["run", "--dataset", "images", "--"]
        for name in "first job, s", "next job, s":
            began = time.monotonic()
            lab.drigs(*run, "true", timeout=TIMEOUT)
            figures[name] = time.monotonic() - began
        found = lab.drigs(*run, "sh", "-c", 'find "${DRIGS_DATASET_IMAGES:?}/" -type f | wc -l', timeout=TIMEOUT).stdout
        if int(found) != count:
            sys.exit(f"the job found {found.strip()} of {count} files")
        for name, pid in lab.pids().items():
            key, peak = f"{name.split('-')[0]}, MiB", re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]
            figures[key] = max(figures.get(key, 0), int(peak) / 1024)
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("counts", type=int, nargs=2)
    small, large = map(measure, parser.parse_args().counts)
    for name in small:
        print(f"{name}: {small[name]:.1f}, {large[name]:.1f}; ratio {large[name] / small[name]:.1f}")


if __name__ == "__main__":
    main()

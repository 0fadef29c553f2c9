#!/usr/bin/env python3
"""Measures how the memory of a controller and a worker grows while small sweeps store artifacts and checkpoints that soon expire.

The controller's caches fill during the first 27,000 sweeps, so the limits apply to the last quarter of the run. Exits with 1 if a
process grows by more than its limit there, or if the data does not expire. DRIGS_BIN names the program. All files go to TMPDIR.
"""

import argparse
import os
import re
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import Lab, drigs_program, wait_for

CLIENTS, SAMPLES, RETENTION = 8, 100, "30s"
SIZE = ["--controllers", "1", "--workers", "1", "--cpus", str(CLIENTS), "--gpus", "none"]
SETTINGS = {"DRIGS_STORAGE_GC_INTERVAL": "10s", "DRIGS_KEEP_OUTPUT": RETENTION}
#: The contents are random, so that each task stores new chunks.
SCRIPT = 'head -c 1000 /dev/urandom >model; head -c 1000 /dev/urandom >"${DRIGS_CHECKPOINT_DIR:?}/step-1.pt"; cksum model'
SWEEP = ["--sweep", "seed=1,2", "--artifacts", "model", "--checkpoint-sync", "--", "sh", "-ec", SCRIPT]
#: The largest growth in the last quarter, in KiB for each sweep.
LIMITS = {"controller": 1.0, "worker": 0.5}


def anonymous_kib(pid: int) -> int:
    return int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def stored(lab: Lab) -> tuple[int, int]:
    """Returns the number of chunks on the controller, and that of finished attempts on the worker."""
    return lab.json("storage", "status")[0]["chunks"], len(os.listdir(lab.dir / "worker-1/finished"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--sweeps", type=int, default=40_000, help="number of sweeps, each of two tasks")
    step = parser.parse_args().sweeps // SAMPLES
    if step < 1:
        parser.error(f"--sweeps must be at least {SAMPLES}")
    samples: dict[str, list[int]] = {name: [] for name in LIMITS}
    with Lab(*SIZE, program=drigs_program("release"), env={**os.environ, **SETTINGS}) as lab, ThreadPoolExecutor(CLIENTS) as clients:
        # The jobs run and write in the client's directory.
        lab.cwd = lab.dir
        lab.drigs("storage", "settings", "--retention", RETENTION, "--yes")
        print("seconds sweeps controller_KiB worker_KiB chunks directories")
        began = time.monotonic()
        for number in range(1, SAMPLES + 1):
            list(clients.map(lambda _: lab.drigs("submit", "--wait", *SWEEP), range(step)))
            for name, values in samples.items():
                values.append(anonymous_kib(lab.pids()[f"{name}-1"]))
            print(round(time.monotonic() - began), number * step, *(it[-1] for it in samples.values()), *stored(lab), flush=True)
        wait_for(lambda: f"the chunks and directories to expire: {stored(lab)}", lambda: not any(stored(lab)))
    passed, part = True, SAMPLES // 4
    for name, values in samples.items():
        first, last = (statistics.linear_regression(range(part), it).slope / step for it in (values[:part], values[-part:]))
        print(f"{name}: {first:.2f} KiB for each sweep in the first quarter, {last:.2f} in the last (limit {LIMITS[name]})")
        passed &= last <= LIMITS[name]
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Compares the packaged program, which Zig links, with `cargo build --release` of the same commit, in alternating runs.

Run it as root. DRIGS_BIN names the program from cargo. All files go to TMPDIR.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

from protection import DRIGS, SIZE, rate

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import Lab

TARGET_RATIO = 0.97
CLIENTS = 64
BODY = json.dumps({"execution": {"entrypoint": "true"}})


async def submit(url: str, token: str, count: int) -> None:
    """Submits jobs one after another. It uses no HTTP library, so that the controllers get most of the CPU time."""
    address = urlsplit(url)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    headers = f"Host: {address.netloc}\r\nAuthorization: Bearer {token}\r\nContent-Type: application/json\r\nContent-Length: {len(BODY)}"
    for _ in range(count):
        writer.write(f"POST /v1/jobs HTTP/1.1\r\n{headers}\r\n\r\n{BODY}".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        if not head.startswith(b"HTTP/1.1 20"):
            sys.exit(f"a job was rejected: {body.decode()}")
    writer.close()


def submission_rate(program: Path, jobs: int, directory: Path) -> float:
    async def submit_all(url: str, tokens: list[str]) -> None:
        await asyncio.gather(*(submit(url, token, jobs // CLIENTS) for token in tokens))

    os.sync()
    with Lab(*SIZE, program=program, directory=directory) as lab:
        lab.drigs("worker", "drain", "worker-1")
        # Each token has its own rate limit.
        tokens = [lab.token(f"user{number}") for number in range(CLIENTS)]
        start = time.perf_counter()
        asyncio.run(submit_all(lab.url, tokens))
        return jobs // CLIENTS * CLIENTS / (time.perf_counter() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("packaged_program", type=Path)
    parser.add_argument("--jobs", type=int, default=16_000, help="submissions in each run (default: %(default)s)")
    parser.add_argument("--tasks", type=int, default=3000, help="tasks in each run (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=7, help="runs of each program (default: %(default)s)")
    args = parser.parse_args()
    medians = []
    # All files are deleted at the end, as in protection.py.
    with tempfile.TemporaryDirectory() as top:
        for unit, measure, count in [("submissions", submission_rate, args.jobs), ("tasks", rate, args.tasks)]:
            ratios = []
            for run in range(args.runs):
                programs = [("packaged", args.packaged_program.resolve()), ("cargo", DRIGS)][:: -1 if run % 2 else 1]
                rates = {name: measure(program, count, Path(top, f"{unit}-{name}-{run}")) for name, program in programs}
                ratios.append(rates["packaged"] / rates["cargo"])
                print(f"{rates['packaged']:.0f} and {rates['cargo']:.0f} {unit} per second: {ratios[-1]:.2f}", flush=True)
            medians.append(statistics.median(ratios))
            print(f"median ratio of {unit}: {medians[-1]:.2f}", flush=True)
    if min(medians) < TARGET_RATIO:
        sys.exit(f"a ratio is below the target of {TARGET_RATIO}")


if __name__ == "__main__":
    main()

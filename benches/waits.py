#!/usr/bin/env python3
"""Measures how long a user waits for checkpoints and many submissions, each beside a reference in the same run.

Needs root, `ip`, `iptables`, `rsync` and OpenSSH, and for `checkpoint` three times its size in $TMPDIR. DRIGS_BIN names the program.
Each figure is the median of alternating runs. Exits with 1 if a ratio misses its target.
"""

from __future__ import annotations

import argparse
import os
import shlex
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/remote"))
from cluster import Cluster, shell
from drigs_testing import ROOT, wait_for
from tunnels import prepare_ssh

MIB = 1 << 20
TIMEOUT = 3600
#: Submits jobs with whichever call the client has, and prints the seconds that this took.
SUBMIT = """
import sys, time, drigs
client, commands = drigs.Client(), [["python3", "train.py", f"--seed={number}"] for number in range(int(sys.argv[1]))]
began = time.monotonic()
if hasattr(client, "submit_many"):
    jobs = client.submit_many(commands, extra={"hold": True})
else:
    jobs = [client.submit(command, extra={"hold": True}) for command in commands]
print(time.monotonic() - began)
assert len(set(jobs)) == len(commands)
"""
#: Relays connections from port PORT + 1 to HOST:PORT, and delays each direction by 50 ms.
DELAY = """
import asyncio, sys
async def relay(reader, writer):
    def deliver(data):
        writer.write(data) if data else writer.close()
    while data := await reader.read(1 << 20):
        asyncio.get_running_loop().call_later(0.05, deliver, data)
    asyncio.get_running_loop().call_later(0.05, deliver, b"")
async def serve(reader, writer):
    answers, requests = await asyncio.open_connection(sys.argv[1], int(sys.argv[2]), limit=1 << 20)
    await asyncio.gather(relay(reader, requests), relay(answers, writer), return_exceptions=True)
async def main():
    server = await asyncio.start_server(serve, "0.0.0.0", int(sys.argv[2]) + 1, limit=1 << 20)
    print("ready", flush=True)
    await server.serve_forever()
asyncio.run(main())
"""


def timed(work: Callable[[], object]) -> float:
    os.sync()
    began = time.monotonic()
    work()
    return time.monotonic() - began


def report(what: str, pairs: list[tuple[float, float]], target: float) -> bool:
    """Prints the medians of DRIGS's time, the reference's time and their ratio."""
    own, reference = (statistics.median(times) for times in zip(*pairs, strict=True))
    ratio = statistics.median(first / second for first, second in pairs)
    print(f"| {what} | {own:.2f} s | {reference:.2f} s | {ratio:.2f} | {target} |", flush=True)
    return ratio <= target


def snapshot_times(cluster: Cluster, parts: int, mib: int) -> Callable[[], float]:
    """Starts a job with a checkpoint of `parts` files. Returns a function that replaces one and times the next snapshot."""
    job = cluster.submit("--checkpoint-sync", "--cpus", "0.1", "--", "sh", "-c", 'echo "$DRIGS_CHECKPOINT_DIR" ready; exec sleep 86400')
    cluster.wait_for_output(job, "ready")
    (worker,) = cluster.workers
    directory = Path(f"/proc/{worker.holder.pid}/root" + cluster.drigs("logs", job).stdout.split()[0])

    def uploaded() -> int:
        return str(worker.log.read_text()).count("snapshot stored")

    def save(count: int) -> float:
        # A closed file in the checkpoint directory would be uploaded while the others are written.
        paths = [directory.parent / f"part-{chr(97 + part)}.bin" for part in range(count)]
        for path in paths:
            with path.open("wb") as file:
                file.writelines(os.urandom(MIB) for _ in range(mib))
        os.sync()
        before, start = uploaded(), bytes_read(worker.process.pid)
        for path in paths:
            path.rename(directory / path.name)
        wait_for("the snapshot to begin", lambda: bytes_read(worker.process.pid) > start + 4 * MIB, TIMEOUT, interval=0.02)
        began = time.monotonic()
        wait_for("the snapshot", lambda: uploaded() > before, TIMEOUT, interval=0.02)
        if bytes_read(worker.process.pid) < start + count * mib * MIB:
            sys.exit("the timed snapshot did not read all changed files")
        return time.monotonic() - began

    save(parts)
    return lambda: save(1)


def bytes_read(pid: int) -> int:
    return int(Path(f"/proc/{pid}/io").read_text().split()[1])


def checkpoint(args: argparse.Namespace) -> bool:
    with Cluster(controllers=1) as cluster:
        large, alone = (snapshot_times(cluster, parts, args.part_mib) for parts in (10, 1))
        return report("a snapshot with 1 of 10 files changed; that file alone", [(large(), alone()) for _ in range(args.runs)], 1.5)


def distant(args: argparse.Namespace) -> bool:
    """The delay is in a TCP relay, so it limits the programs' own windows, but not that of TCP."""
    with Cluster(controllers=1, workers=0, tls=True) as cluster:
        host, worker = cluster.controllers[0].host, cluster.add_worker(start=False)
        for port in 2222, 7070:
            cluster.spawn(sys.executable, "-c", DELAY, host, port, stdout=subprocess.PIPE).stdout.readline()
            shell(f"iptables -w -t nat -A PREROUTING -i {worker.link} -p tcp --dport {port} -j REDIRECT --to-ports {port + 1}")
        sshd, ssh = prepare_ssh(worker.dir)
        cluster.spawn(*sshd, f"-oListenAddress={host}:2222", stderr=subprocess.DEVNULL)
        worker.start()
        cluster.wait_for_worker(worker)
        (worker.dir / "file").write_bytes(os.urandom(args.distant_mib * MIB))
        rsync = [*worker.prefix, "rsync", "-W", "-I", "--fsync", "-e", shlex.join([*map(str, ssh), "-p", "2222"]), worker.dir / "file"]
        snapshot = snapshot_times(cluster, 1, args.distant_mib)
        pairs = [(snapshot(), timed(lambda: subprocess.run([*rsync, f"{host}:{cluster.cwd}"], check=True))) for _ in range(args.runs)]
        return report("a snapshot over a round trip of 100 ms; rsync over ssh", pairs, 1.25)


def submissions(args: argparse.Namespace) -> bool:
    def seconds(package: Path, **options: Path) -> float:
        with Cluster(**options) as cluster:
            env = {**cluster.env, "PYTHONPATH": str(package), "DRIGS_URL": cluster.controllers[0].url}
            return float(subprocess.check_output([sys.executable, "-c", SUBMIT, str(args.jobs)], env=env, cwd=cluster.cwd))

    pairs = [(seconds(ROOT / "python"), seconds(args.old_python, controller_program=args.old_program)) for _ in range(args.runs)]
    return report(f"{args.jobs:,} different jobs from Python; the older release", pairs, 0.1)


def main() -> int:
    parts = {"checkpoint": checkpoint, "distant": distant, "submissions": submissions}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--part-mib", type=int, default=1024, help="size of each of the checkpoint's ten files")
    parser.add_argument("--distant-mib", type=int, default=256, help="size of the checkpoint for `distant`")
    parser.add_argument("--jobs", type=int, default=10_000, help="number of submissions")
    parser.add_argument("--old-program", type=Path, help="for `submissions`: `drigs` of the older release")
    parser.add_argument("--old-python", type=Path, help="for `submissions`: its directory `python`")
    args = parser.parse_args()
    if "submissions" in args.parts and not (args.old_program and args.old_python):
        parser.error("`submissions` needs --old-program and --old-python")
    print("| work; reference | DRIGS | reference | ratio | target |\n|---|---|---|---|---|")
    results = [parts[name](args) for name in args.parts]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Measures the bytes that a resubmission sends, and the memory and elections that a large artifact causes.

Needs root, `ip`, `iptables`, and five times the artifact's size in $TMPDIR. DRIGS_BIN names the program.
Exits with 1 if a result misses its target.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/remote"))
from cluster import Cluster, shell
from drigs_testing import DRIGS, wait_for

MB = 1_000_000
MAX_RESUBMISSION_BYTES = MB
MAX_GROWTH_MIB = 100
TIMEOUT = 3600
#: The client runs with this group ID, by which iptables tells its packets from the controllers'.
CLIENT_GID = 54321


def submit_counted(cluster: Cluster, project: Path) -> tuple[int, float]:
    """Submits a directory. Returns the bytes that the client sent, with TLS, TCP and IP headers, and the seconds that it took."""
    shell(f"iptables -w -F OUTPUT; iptables -w -A OUTPUT -m owner --gid-owner {CLIENT_GID}")
    started = time.monotonic()
    cluster.drigs("submit", "--hold", "--files", ".", "--", "true", cwd=project, group=CLIENT_GID, timeout=TIMEOUT)
    seconds = time.monotonic() - started
    return int(subprocess.check_output(["iptables", "-w", "-nvxL", "OUTPUT", "1"]).split()[1]), seconds


def resubmission(size: int, files: int) -> bool:
    """Uploads random data, inserts a line in the middle of the middle file, and uploads it again."""
    with Cluster(tls=True) as cluster:
        rng, file_size = random.Random(files), size // files
        for number in range(files):
            with (cluster.cwd / f"module_{number:06}.py").open("wb") as file:
                for offset in range(0, file_size, MB):
                    file.write(rng.randbytes(min(MB, file_size - offset)))
        first, first_seconds = submit_counted(cluster, cluster.cwd)
        assert first >= file_size * files, "iptables did not count the client's packets"
        with (cluster.cwd / f"module_{files // 2:06}.py").open("r+b") as file:
            file.seek(file_size // 2)
            rest = file.read()
            file.seek(file_size // 2)
            file.writelines([b"learning_rate = 0.01\n", rest])
        second, seconds = submit_counted(cluster, cluster.cwd)
    print(f"| {files} | {first / MB:.1f} MB in {first_seconds:.1f} s | {second / MB:.3f} MB in {seconds:.1f} s |", flush=True)
    return second < MAX_RESUBMISSION_BYTES


class Memory:
    """The peak RSS of every DRIGS process in MiB. All the memory of a process that starts later counts as growth."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.names: dict[int, str] = {it.process.pid: it.name for it in cluster.controllers + cluster.workers}
        self.before = self.sample("VmRSS")
        self.peak = self.sample("VmHWM")

    def sample(self, field: str) -> dict[int, float]:
        sizes = {}
        for pid in {*self.names, *self.cluster.workers[0].pids()}:
            with contextlib.suppress(OSError, KeyError):
                status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
                if Path(f"/proc/{pid}/exe").resolve().parent == DRIGS.parent:
                    sizes[pid] = int(status[field].split()[0]) / 1024
                    self.names.setdefault(pid, f"{status['Name'].strip()} on the worker")
        return sizes

    def run(self, *args: str) -> float:
        """Runs a client command while sampling, and returns the seconds that it took."""
        started = time.monotonic()
        client = self.cluster.spawn(DRIGS, *args, stdout=subprocess.DEVNULL)
        self.names[client.pid] = f"drigs {args[0]}"

        def sample_until_exit() -> bool:
            self.peak.update(self.sample("VmHWM"))
            return client.poll() is not None

        wait_for(f"drigs {args[0]} to end", sample_until_exit, TIMEOUT, interval=0.1)
        assert client.returncode == 0, f"drigs {args[0]} failed"
        return time.monotonic() - started


def raft_term(cluster: Cluster) -> int:
    return int(cluster.json("cluster", "status")["term"])


def large_artifact(size: int) -> bool:
    """Runs a job that writes random data, and copies the data back."""
    with Cluster(tls=True) as cluster:
        first_term, memory = raft_term(cluster), Memory(cluster)
        script = f"head -c {size} /dev/urandom | tee model | cksum >sum"
        job_seconds = memory.run("submit", "--wait", "--artifacts", ".", "--", "sh", "-ec", script)
        copy_seconds = memory.run("cp", "1:", ".")
        last_term = raft_term(cluster)
        subprocess.run(["sh", "-ec", "cksum <model | cmp - sum"], cwd=cluster.cwd, check=True)
    print(f"\n{size // MB} MB artifact: written and stored in {job_seconds:.1f} s, copied back in {copy_seconds:.1f} s.")
    print(f"Raft term: {first_term} before, {last_term} after.\n\n| process | peak RSS, MiB | growth, MiB |\n|---|---|---|")
    growth = {pid: peak - memory.before.get(pid, 0) for pid, peak in sorted(memory.peak.items())}
    for pid, added in growth.items():
        print(f"| {memory.names[pid]} | {memory.peak[pid]:.0f} | {added:.0f} |")
    return first_term == last_term and max(growth.values()) < MAX_GROWTH_MIB


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--project-mb", type=int, default=500, help="size of the resubmitted project; 0 skips it")
    parser.add_argument("--files", type=int, nargs="+", default=[1, 20_000], help="numbers of files in the project")
    parser.add_argument("--artifact-mb", type=int, default=5000, help="size of the artifact; 0 skips it")
    args = parser.parse_args()
    if min(args.files) < 1 or min(args.project_mb, args.artifact_mb) < 0:
        parser.error("--files must be at least 1, and sizes at least 0")
    results = []
    if args.project_mb:
        print(f"| files in {args.project_mb} MB | first submission | after a one-line edit |\n|---|---|---|")
        results += [resubmission(args.project_mb * MB, files) for files in args.files]
    if args.artifact_mb:
        results.append(large_artifact(args.artifact_mb * MB))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

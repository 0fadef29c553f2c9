#!/usr/bin/env python3
"""Measures a large sharded save on two machines, in this build and in a baseline: the time until it is stored, the time from a crash to
the next step, and the bytes that the workers send after the restore.

Needs root, `ip`, `iptables`, and six times the save's size in $TMPDIR. DRIGS_BIN names the program.
Exits with 1 if a result misses its target.
"""

import argparse
import contextlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/remote"))
from cluster import Cluster
from drigs_testing import DRIGS, wait_for

MIB, NODES, TIMEOUT = 1 << 20, 2, 1800
#: Acknowledgements are not counted, but heartbeats and the snapshots' lists of files are.
#: The requests of the restore come before the next step.
MAX_SHARE_SENT_AGAIN = 0.001
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
#: Reads its shard if that exists, and then writes each file that it is told to.
RANK = """
import os, socket, sys
directory, rank = os.path.expandvars(sys.argv[1]), os.environ["RANK"]
if os.path.exists(path := f"{directory}/shard-{rank}"):
    with open(path, "rb") as file:
        while file.read(1 << 20):
            pass
control = socket.create_connection((sys.argv[2], int(sys.argv[3]))).makefile("rw")
print(os.getpid(), os.path.getsize(path) >> 20 if os.path.exists(path) else 0, file=control, flush=True)
for name, mib in map(str.split, control):
    with open(f"{directory}/{name}-{rank}", "wb") as file:
        for _ in range(int(mib)):
            file.write(os.urandom(1 << 20))
    print("saved", file=control, flush=True)
"""


class Ranks:
    """The two ranks of one attempt, once each has read `mib` from its shard."""

    def __init__(self, stack: contextlib.ExitStack, server: socket.socket, mib: int) -> None:
        self.links = [stack.enter_context(stack.enter_context(server.accept()[0]).makefile("rw")) for _ in range(NODES)]
        self.pids, sizes = zip(*(map(int, it.readline().split()) for it in self.links), strict=True)
        assert sizes == (mib,) * NODES, f"the ranks have read {sizes} MiB"

    def save(self, name: str, mib: int) -> None:
        for link in self.links:
            print(name, mib, file=link, flush=True)
        assert all(it.readline() for it in self.links), "a rank has failed"


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def wait_until_stored(cluster: Cluster, job: int, name: str) -> None:
    headers = {"Authorization": f"Bearer {cluster.secret}"}
    request = urllib.request.Request(f"{cluster.controllers[0].url}/v1/jobs/{job}/artifacts?kind=checkpoint", headers=headers)

    def is_listed() -> bool:
        with contextlib.suppress(urllib.error.HTTPError), HTTP.open(request, timeout=TIMEOUT) as response:
            listing = response.read().decode()
            return all(f"{name}-{it}" in listing for it in range(NODES))
        return False

    wait_for(f"{name} to be stored", is_listed, TIMEOUT, interval=0.1)


def sent_mib() -> float:
    return int(subprocess.check_output("iptables -w -nvxL INPUT 1".split()).split()[1]) / MIB


def as_job(program: Path, mib: int) -> dict[str, float]:
    with Cluster(controllers=1, workers=0, controller_program=program, controller_args=["--lease", "60s"]) as cluster:
        cluster.program = program
        for _ in range(NODES):
            cluster.add_worker(program=program, inbound=True)
        server = cluster.enter_context(socket.create_server((cluster.controllers[0].host, 0)))
        server.settimeout(TIMEOUT)
        flags = ["--nodes", NODES, "--backend", "distributed", "--checkpoint-sync", "--retry", 1]
        job = cluster.submit(*flags, "--", "python3", "-c", RANK, "$DRIGS_CHECKPOINT_DIR", *server.getsockname())
        ranks = Ranks(cluster, server, 0)
        ranks.save("shard", mib)
        figures = {"stored, s": seconds(lambda: wait_until_stored(cluster, job, "shard"))}
        os.sync()
        count = "iptables -w -A INPUT -i worker+ -p tcp --dport 7070 -m length --length 101:65535"
        subprocess.run(count.split(), check=True)
        began = time.monotonic()
        os.kill(ranks.pids[0], 9)
        ranks = Ranks(cluster, server, mib)
        figures["crash to next step, s"] = time.monotonic() - began
        requests = sent_mib()
        ranks.save("small", 0)
        figures["next snapshot, s"] = seconds(lambda: wait_until_stored(cluster, job, "small"))
        figures["sent until the next step, MiB"], figures["sent after it, MiB"] = requests, sent_mib() - requests
        return figures


def by_hand(mib: int) -> float:
    """Returns the seconds from a crash to the next step, if both ranks are started again at once on their directory."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = ["/usr/bin/python3", "-c", RANK, directory, *map(str, server.getsockname())]

        def start(attempt: contextlib.ExitStack, found: int) -> Ranks:
            for rank in range(NODES):
                attempt.callback(attempt.enter_context(subprocess.Popen(command, env={"RANK": str(rank)})).kill)
            return Ranks(attempt, server, found)

        with contextlib.ExitStack() as first:
            start(first, 0).save("shard", mib)
            os.sync()
            began = time.monotonic()
        start(stack, mib)
        return time.monotonic() - began


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("baseline", type=Path, help="another release's program")
    parser.add_argument("--mib", type=int, default=2048, help="size of the save")
    parser.add_argument("--runs", type=int, default=3, help="number of alternating rounds")
    args = parser.parse_args()
    if args.runs < 1 or args.mib < NODES:
        parser.error(f"--runs must be at least 1, and --mib at least {NODES}")
    programs, mib = {"baseline": args.baseline.resolve(), "this build": DRIGS}, args.mib // NODES
    runs = [{name: as_job(program, mib) for name, program in programs.items()} for _ in range(args.runs)]
    old, new = ({key: statistics.median(it[name][key] for it in runs) for key in runs[0][name]} for name in programs)
    print("| | this build | baseline |\n|---|---|---|")
    for key in new:
        print(f"| {key} | {new[key]:.2f} | {old[key]:.2f} |")
    limit = 1.1 * old["stored, s"] + 3
    print(f"\nLimit for storing: {limit:.2f} s. By hand, crash to next step: {by_hand(mib):.2f} s.")
    return 0 if new["stored, s"] <= limit and new["sent after it, MiB"] < MAX_SHARE_SENT_AGAIN * args.mib else 1


if __name__ == "__main__":
    sys.exit(main())

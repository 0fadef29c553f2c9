#!/usr/bin/env python3
"""Compares the throughput of `drigs port-forward` over TLS with `ssh -J ... -L`. Needs root, OpenSSH, `ip` and `iptables`.

Both relay through a third process to the same server job, in alternating runs. ssh uses its default cipher unless --cipher is given.

    DRIGS_BIN=target/release/drigs benches/forwarding.py
"""

import argparse
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/remote"))
from cluster import Cluster
from drigs_testing import TIMEOUT, wait_for
from tunnels import Forward, prepare_ssh

MIB = 1 << 20
JOB_PORT, SSH_PORT, SSH_LOCAL_PORT = 9000, 2222, 9001
TARGET_RATIO = 0.8
# Reads an upload to its end, then sends its size and the requested number of MiB.
SERVER = f"""
import socket
server, buffer = socket.create_server(("127.0.0.1", {JOB_PORT})), bytearray({MIB})
print("listening", flush=True)
while True:
    with server.accept()[0] as peer:
        mebibytes = int.from_bytes(peer.recv(8, socket.MSG_WAITALL), "big")
        peer.sendall(sum(iter(lambda: peer.recv_into(buffer), 0)).to_bytes(8, "big"))
        for _ in range(mebibytes):
            peer.sendall(buffer)
"""


def transfer(port: int, upload_mib: int, download_mib: int) -> float:
    """Returns the seconds needed to connect and move the data."""
    buffer, start = bytearray(MIB), time.monotonic()
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as peer, peer.makefile("rb") as reader:
        peer.sendall(download_mib.to_bytes(8, "big"))
        for _ in range(upload_mib):
            peer.sendall(buffer)
        peer.shutdown(socket.SHUT_WR)
        uploaded = int.from_bytes(reader.read(8), "big")
        downloaded = sum(iter(lambda: reader.readinto(buffer), 0))
    if (uploaded, downloaded) != (upload_mib * MIB, download_mib * MIB):
        sys.exit(f"the transfer through port {port} lost data: {uploaded} bytes up, {downloaded} down")
    return time.monotonic() - start


def wait_for_port(host: str, port: int) -> None:
    def is_open() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    wait_for(f"{host}:{port} to listen", is_open)


def start_ssh(cluster: Cluster, cipher: str) -> int:
    """Forwards a local port to the job through sshd on the controller's and the worker's machine. Returns the port."""
    jump, worker = cluster.controllers[0].host, cluster.workers[0]
    sshd, ssh = prepare_ssh(worker.dir)
    for prefix, host in (([], jump), (worker.prefix, worker.host)):
        ciphers = [f"-oCiphers={cipher}"] if cipher else []
        cluster.spawn(*prefix, *sshd, f"-oListenAddress={host}:{SSH_PORT}", *ciphers, stderr=subprocess.DEVNULL)
        wait_for_port(host, SSH_PORT)
    cluster.spawn(*ssh, "-N", "-J", f"{jump}:{SSH_PORT}", "-L", f"{SSH_LOCAL_PORT}:127.0.0.1:{JOB_PORT}", "-p", SSH_PORT, worker.host)
    wait_for_port("127.0.0.1", SSH_LOCAL_PORT)
    return SSH_LOCAL_PORT


def median_seconds(ports: list[int], runs: int, upload_mib: int, download_mib: int) -> list[float]:
    rounds = [[transfer(port, upload_mib, download_mib) for port in ports] for _ in range(runs)]
    return [statistics.median(times) for times in zip(*rounds, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024, help="size of each transfer in MiB (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=5, help="transfers per tool and direction (default: %(default)s)")
    parser.add_argument("--cipher", default="", help="cipher for ssh, such as aes256-gcm@openssh.com")
    args = parser.parse_args()
    with Cluster(workers=0, tls=True) as cluster:
        # ssh needs a worker that accepts connections.
        cluster.add_worker(inbound=True)
        job = cluster.submit("--", "python3", "-c", SERVER)
        cluster.wait_for_output(job, "listening")
        ports, ratios = [Forward(cluster, job, JOB_PORT).port, start_ssh(cluster, args.cipher)], []
        for direction, sizes in (("upload", (args.mib, 0)), ("download", (0, args.mib))):
            drigs, ssh = (args.mib / seconds for seconds in median_seconds(ports, args.runs, *sizes))
            ratios.append(drigs / ssh)
            print(f"{direction}: drigs {drigs:.0f} MiB/s, ssh {ssh:.0f} MiB/s, ratio {drigs / ssh:.2f} (median of {args.runs})")
        drigs, ssh = median_seconds(ports, 21, 0, 0)
        print(f"new connection and one round trip: drigs {drigs * 1000:.1f} ms, ssh {ssh * 1000:.1f} ms")
    if min(ratios) < TARGET_RATIO:
        sys.exit(f"the ratio is below the target of {TARGET_RATIO}")


if __name__ == "__main__":
    main()

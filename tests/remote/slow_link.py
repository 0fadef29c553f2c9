"""Slows a worker's network, so that a test can interrupt a transfer."""

import contextlib

from cluster import shell
from drigs_testing import wait_for

# The short queue lets heartbeats pass.
SHAPE = "root tbf rate {}mbit burst 64k latency 200ms"


def limit_uplink(worker, mbit):
    worker.shell(f"tc qdisc add dev eth0 {SHAPE.format(mbit)}")


@contextlib.contextmanager
def slow_link(worker):
    shell(f"tc qdisc add dev {worker.link} {SHAPE.format(2)}")
    limit_uplink(worker, 2)
    try:
        yield
    finally:
        shell(f"tc qdisc del dev {worker.link} root")
        worker.shell("tc qdisc del dev eth0 root")


def transferred(worker, direction):
    """Returns the bytes that the worker has `received` or `sent`."""
    with open(f"/proc/{worker.holder.pid}/net/dev") as table:
        (counters,) = (line.split(":")[1].split() for line in table if "eth0:" in line)
    return int(counters[{"received": 0, "sent": 8}[direction]])


def wait_for_traffic(worker, direction):
    before = transferred(worker, direction)
    wait_for(f"{worker.name} to have {direction} data", lambda: transferred(worker, direction) > before + 300_000)

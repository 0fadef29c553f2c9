#!/usr/bin/env python3
"""Measures how long GPUs wait for data in labs from `drigs init`, and which links the data takes. Needs root, `ip` and `tc`.

`sweep` also needs uv, rsync, Debian's `slurm-wlm` and access to PyPI.

    DRIGS_BIN=target/release/drigs benches/gpu_time.py sweep links --old-program old/drigs
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
from drigs_testing import DRIGS, wait_for
from drigs_testing.machines import Network

Figures = dict[str, float]
SHAPE = "root tbf rate 100mbit burst 256k latency 50ms"
JOBS, STEPS, URGENT_STEPS = 9, 200, 100
# The size of each input, checkpoint and artifact of the sweep.
SIZE = 20 << 20
LINKS_SIZE = 128 << 20
# Each step stands for a kernel of 0.1 s on the GPU.
TRAIN = """
import os, signal, sys, time
began, stops = time.time(), []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
os.utime("/var/tmp/times")
import numpy as np
saved, steps = os.environ["DRIGS_CHECKPOINT_DIR"] + "/state.npz", int(sys.argv[1])
data = np.fromfile(sys.argv[2], np.uint8)
state = np.load(saved) if os.path.exists(saved) else {"step": 0}
step = first = int(state["step"])
while step < steps and not stops:
    time.sleep(0.1)
    step += 1
weights = data ^ np.random.default_rng().integers(0, 256, data.size, np.uint8)
np.savez(saved, step=step, weights=weights) if stops else weights.tofile("model")
print(began, time.time(), step - first, file=open("/var/tmp/times", "a"))
sys.exit(len(stops))
"""
SLURM = """
ClusterName=bench
SlurmctldHost=a(10.78.0.1)
SlurmUser=root
AuthInfo=cred_expire=5
StateSaveLocation=/var/tmp/state
SlurmdSpoolDir=/var/tmp/spool
SlurmdParameters=config_overrides
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
SchedulerParameters=batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=a,b,c NodeAddr=10.78.0.[1-3] CPUs=1
PartitionName=main Nodes=ALL Default=YES
PartitionName=urgent Nodes=ALL PriorityTier=9
"""
BATCH_SCRIPT = """#!/bin/bash -e
trap : TERM
cd $(mktemp -dp /var/tmp); store=rsync://10.78.0.1/store
rsync -r --ignore-missing-args $store/project/ $store/$2 $store/$2.saved .
export DRIGS_CHECKPOINT_DIR=$2.saved; mkdir -p $2.saved
uv venv -q; uv pip install -qr requirements.txt
if .venv/bin/python train.py "$@"; then rsync model $store/$2.model; else rsync -r $2.saved $store/; exit 1; fi
"""


def limit_links(network: Any) -> None:
    for machine in network.machines:
        network.shell(f"tc qdisc add dev {machine.link} {SHAPE}")
        machine.shell(f"tc qdisc add dev eth0 {SHAPE}")


def start_lab(machines: list[Any]) -> str:
    line = str(machines[0].init())
    for machine in machines[1:]:
        machine.start("join", line)
    machines[0].wait_for_roles(**{it.name: "voter" for it in machines})
    return line


def start_drigs(machines: list[Any], make_inputs: str) -> Callable[[int, bool], Any]:
    start_lab(machines)
    first = machines[0]
    source = first.submit("--wait", "--artifacts", "input-*", "--", "sh", "-c", make_inputs)

    def submit(number: int, is_urgent: bool) -> None:
        flags = f"-G 1 --project --checkpoint-sync --artifacts model --input {source}:input-{number}=."
        flags += " --priority 9" if is_urgent else " --preemptible"
        command = f"python train.py {URGENT_STEPS if is_urgent else STEPS} input-{number}"
        first.run("sh", "-ec", f"cd /var/tmp/project; drigs submit {flags} -- {command}")

    return submit


def start_slurm(machines: list[Any], make_inputs: str) -> Callable[[int, bool], Any]:
    """Each node runs one job at a time. The first also stores the data."""
    first, key = machines[0], os.urandom(64).hex()
    (first.disk / "tmp/job").write_text(BATCH_SCRIPT)
    (first.disk / "etc/rsyncd.conf").write_text("reverse lookup=no\n[store]\npath=/var/tmp\nread only=no\nuid=root\n")
    for machine in machines:
        (machine.disk / "etc/slurm/slurm.conf").write_text(SLURM)
        (machine.disk / "etc/slurm/cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        machine.shell(f"mkdir -p /run/munge /var/log/munge /var/lib/munge; echo {key} >/etc/munge/munge.key; munged --force")
        machine.shell("printf '10.78.0.1 a\\n10.78.0.2 b\\n10.78.0.3 c\\n' >>/etc/hosts")
    first.shell(f"cd /var/tmp; {make_inputs}; rsync --daemon; slurmctld")
    for machine in machines:
        machine.shell("slurmd")
    wait_for("idle nodes", lambda: first.shell("sinfo -h -p main -o '%t %D'") == "idle 3\n")
    return lambda number, is_urgent: first.run(
        "sbatch", "-p", "urgent" if is_urgent else "main", "/var/tmp/job", URGENT_STEPS if is_urgent else STEPS, f"input-{number}"
    )


def sweep(wheels: str, program: Path | None) -> Figures:
    """Runs the sweep on DRIGS, or on Slurm if there is no `program`."""
    with Network() as network:
        *machines, index = (network.add(name, binary=program or DRIGS) for name in ["a", "b", "c", "index"])
        index.spawn(*index.prefix, "python3", "-m", "http.server", "-d", wheels, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for machine in machines:
            machine.shell(f"cp {shutil.which('uv')} /run/bin; install -m 666 /dev/null /var/tmp/times; : >/etc/resolv.conf")
        project = machines[0].disk / "tmp/project"
        project.mkdir()
        (project / "train.py").write_text(TRAIN)
        (project / "requirements.txt").write_text(f"--no-index\n--find-links http://{index.host}:8000\nnumpy\n")
        make_inputs = f"for n in $(seq 0 {JOBS}); do head -c {SIZE} /dev/urandom >input-$n; done"
        submit = (start_drigs if program else start_slurm)(machines, make_inputs)
        limit_links(network)

        def runs() -> list[list[list[float]]]:
            return [[list(map(float, line.split())) for line in (it.disk / "tmp/times").read_text().splitlines()] for it in machines]

        began = time.time()
        for number in range(JOBS):
            submit(number, False)
        times = [it.disk / "tmp/times" for it in machines]
        wait_for("a first job on each machine", lambda: all(it.stat().st_mtime > began for it in times), interval=0.2)
        time.sleep(STEPS / 30)
        submit(JOBS, True)
        queue = ["drigs", "jobs", "-ojson"] if program else ["squeue", "-h", "-o", "job_id"]
        wait_for("all jobs", lambda: "job_id" not in machines[0].run(*queue).stdout, timeout=600, interval=2)
        by_gpu = runs()
    steps = [it[2] for gpu in by_gpu for it in gpu]
    if (len(steps), sum(steps)) != (JOBS + 2, JOBS * STEPS + URGENT_STEPS):
        sys.exit(f"expected one preemption and no repeated step, but the attempts ran {steps} steps")
    print("  seconds between commands:", [[round(b[0] - a[1], 1) for a, b in pairwise(gpu)] for gpu in by_gpu], file=sys.stderr)
    busy = sum(end - start for gpu in by_gpu for start, end, _ in gpu)
    return {
        "in commands, from each GPU's first": busy / sum(gpu[-1][1] - gpu[0][0] for gpu in by_gpu),
        "with the cold start": busy / sum(gpu[-1][1] - began for gpu in by_gpu),
    }


def links(program: Path) -> Figures:
    """One of four workers without a controller stores an artifact, and all four read it."""
    with Network() as network:
        voters = [network.add(name, binary=program) for name in "abc"]
        line, user = start_lab(voters), voters[0]
        for name in "defg":
            worker = network.add(name, binary=program)
            worker.env["DRIGS_CACHE_SIZE"] = "0"
            worker.start("join", line, "--worker-only")
        limit_links(network)

        def sent() -> list[int]:
            return [int(it.shell("grep eth0: /proc/net/dev").split(":")[1].split()[8]) for it in voters]

        def run(workers: str, *args: str) -> tuple[int, list[int]]:
            before = sent()
            for job in [user.submit("-l", f"worker={it}", *args) for it in workers]:
                user.drigs("wait", job, timeout=600)
            return job, [new - old for new, old in zip(sent(), before, strict=True)]

        source, stored = run("d", "--artifacts", "data", "--", "sh", "-c", f"head -c {LINKS_SIZE} /dev/urandom >data")
        _, read = run("defg", "--input", f"{source}=.", "--", "test", "-s", "data")
        status = user.json("cluster", "status")
        address = next(it["address"] for it in status["members"] if it["id"] == status["leader"])
        leader = next(number for number, it in enumerate(voters) if f"{it.host}:" in address)
    return {"leader's share of reads": read[leader] / sum(read), "its bytes out per byte stored": stored[leader] / LINKS_SIZE}


def compare(rounds: int, systems: dict[str, Callable[[], Figures]]) -> None:
    results: dict[tuple[str, str], list[float]] = {}
    for _ in range(rounds):
        for name, measure in systems.items():
            for figure, value in measure().items():
                results.setdefault((figure, name), []).append(value)
                print(f"  {name}: {figure}: {value:.3f}", file=sys.stderr)
    for (figure, name), values in sorted(results.items()):
        print(f"{figure}: {name}: {statistics.median(values):.3f} ({min(values):.3f} to {max(values):.3f})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=["sweep", "links"])
    parser.add_argument("--old-program", type=Path, help="another build to measure")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    programs = {"drigs": DRIGS} | ({"old drigs": args.old_program.resolve()} if args.old_program else {})
    if "sweep" in args.parts:
        with tempfile.TemporaryDirectory() as wheels:
            subprocess.run([sys.executable, "-m", "pip", "download", "-q", "-d", wheels, "numpy"], check=True)
            compare(args.rounds, {name: partial(sweep, wheels, it) for name, it in (programs | {"slurm": None}).items()})
    if "links" in args.parts:
        compare(args.rounds, {name: partial(links, it) for name, it in programs.items()})


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Compares DRIGS and HyperQueue on the throughput and the latency of `true`. Needs root, `ip` and the PyPI package `hyperqueue`.

Each system has one worker with the same CPUs. DRIGS has three controllers; HyperQueue has one server, and no journal. Every run
starts a new cluster in a private network namespace that has only a loopback interface.

    python3 -m venv /tmp/hq && /tmp/hq/bin/pip install hyperqueue==0.27.0
    DRIGS_BIN=target/release/drigs /tmp/hq/bin/python benches/hyperqueue_tasks.py

Exits with 1 if a task does not complete, or if DRIGS runs fewer than 1.2 times as many tasks per second as HyperQueue with its defaults.
"""

import argparse
import contextlib
import ctypes
import functools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import hyperqueue

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "python"))
import drigs
from drigs_testing import Lab, drigs_program, wait_for

DRIGS = drigs_program("release")
TARGET_RATIO = 1.2
TIMEOUT = 600
CLONE_NEWNET = 0x40000000
#: Tasks that run one at a time before the measurements. The first of them waits for the worker to join.
WARM_UP_TASKS = 3
#: Seconds of idle time before each job. HyperQueue delays a scheduling round that would closely follow another.
PAUSE = 0.15
#: Seconds between two requests for the status of a HyperQueue job with one task, and with many.
SINGLE_POLL, ARRAY_POLL = 0.0005, 0.05
#: Runs HyperQueue's server and worker until stdin closes. They get a process of their own, because a worker that shared the client's
#: memory would fork more slowly.
HYPERQUEUE_CLUSTER = """
import sys
from hyperqueue.cluster import LocalCluster, WorkerConfig
with LocalCluster(sys.argv[1], WorkerConfig(cores=int(sys.argv[2]))):
    print("ready", flush=True)
    sys.stdin.read()
"""

#: Runs one job with the given number of tasks, and returns the seconds from its submission until the client knows that it has ended.
RunJob = Callable[[int], float]
StartCluster = Callable[[Path, int], contextlib.AbstractContextManager[RunJob]]


class Result(NamedTuple):
    tasks_per_second: float
    latency_ms: float

    def __str__(self) -> str:
        return f"{self.tasks_per_second:.0f} tasks per second, one task in {self.latency_ms:.1f} ms"


class StatusReceived(Exception):
    """Ends HyperQueue's `wait_for_jobs` after its first request. Its argument is the status of each job."""


@contextlib.contextmanager
def drigs_cluster(directory: Path, cpus: int, limits: bool) -> Iterator[RunJob]:
    size = ["--controllers", "3", "--workers", "1", "--cpus", str(cpus), "--gpus", "none"]
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "DRIGS_LIMITS": str(limits).lower()}

    def run_job(tasks: int) -> float:
        array = {"array": f"1-{tasks}"} if tasks > 1 else {}
        start = time.perf_counter()
        job = client.wait(client.submit(["true"], export="NONE", extra=array), TIMEOUT)
        seconds = time.perf_counter() - start
        if job.tasks.get("completed") != tasks:
            sys.exit(f"DRIGS did not complete all {tasks} tasks: {job.tasks}")
        return seconds

    with Lab(*size, program=DRIGS, env=env, directory=directory / "lab") as lab:
        client = drigs.Client(lab.url, lab.secret)
        yield run_job


@contextlib.contextmanager
def hyperqueue_cluster(directory: Path, cpus: int, keeps_output: bool) -> Iterator[RunJob]:
    output: dict[str, None] = {} if keeps_output else {"stdout": None, "stderr": None}

    def run_job(tasks: int) -> float:
        job = hyperqueue.Job(default_workdir=tempfile.mkdtemp(dir=directory))
        for _ in range(tasks):
            job.program(["true"], **output)
        # `Client.submit` would count the time that Python needs to describe the tasks.
        description = job._build(client)
        start = time.perf_counter()
        job_id = client.connection.submit_job(description)

        def final_status() -> Any:
            status = hyperqueue_status(client, job_id)
            return status["completed"] and status

        status = wait_for("HyperQueue's job to end", final_status, TIMEOUT, ARRAY_POLL if tasks > 1 else SINGLE_POLL)
        seconds = time.perf_counter() - start
        if status["finished"] != tasks:
            sys.exit(f"HyperQueue did not complete all {tasks} tasks: {status}")
        return seconds

    command = [sys.executable, "-c", HYPERQUEUE_CLUSTER, str(directory), str(cpus)]
    env = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as cluster:
        if "ready\n" not in (cluster.stdout or ()):
            sys.exit("HyperQueue did not start")
        client = hyperqueue.Client(directory)
        try:
            yield run_job
        finally:
            cluster.communicate()


def hyperqueue_status(client: Any, job_id: int) -> Any:
    """Returns a job's task counts at once. `wait_for_jobs` alone sleeps for a second between requests, which would count as latency."""

    def interrupt(jobs: dict[int, Any]) -> None:
        raise StatusReceived(jobs)

    try:
        client.connection.wait_for_jobs([job_id], interrupt)
    except StatusReceived as received:
        return received.args[0][job_id]
    sys.exit("HyperQueue did not report the status of a job")


def measure(start: StartCluster, directory: Path, args: argparse.Namespace) -> Result:
    # Write the previous run's files to disk now, so that this run does not pay for them.
    os.sync()
    with start(Path(tempfile.mkdtemp(dir=directory)), args.cpus) as run_job:
        seconds = []
        for tasks in [1] * (WARM_UP_TASKS + args.singles) + [args.tasks]:
            time.sleep(PAUSE)
            seconds.append(run_job(tasks))
    return Result(args.tasks / seconds[-1], statistics.median(seconds[WARM_UP_TASKS:-1]) * 1000)


def enter_private_network() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        sys.exit(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}; run as root")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def main() -> None:
    systems: dict[str, StartCluster] = {
        "drigs": functools.partial(drigs_cluster, limits=True),
        "hyperqueue": functools.partial(hyperqueue_cluster, keeps_output=True),
        "hyperqueue-no-output": functools.partial(hyperqueue_cluster, keeps_output=False),
        "drigs-no-limits": functools.partial(drigs_cluster, limits=False),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=10_000, help="tasks of the job that measures throughput (default: %(default)s)")
    parser.add_argument("--singles", type=int, default=21, help="jobs of one task that measure latency (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=3, help="runs per system (default: %(default)s)")
    parser.add_argument("--cpus", type=int, default=len(os.sched_getaffinity(0)), help="CPUs of each worker (default: %(default)s)")
    parser.add_argument("--dir", type=Path, help="where the clusters keep their data (default: $TMPDIR)")
    parser.add_argument("--systems", nargs="+", choices=systems, default=list(systems)[:2], help="what to run (default: %(default)s)")
    args = parser.parse_args()
    enter_private_network()
    runs: dict[str, list[Result]] = {name: [] for name in args.systems}
    # All files are deleted at the end, because ext4 without a journal creates files slowly soon after many were deleted.
    with tempfile.TemporaryDirectory(prefix="drigs-hyperqueue-", dir=args.dir) as directory:
        for number in range(1, args.runs + 1):
            for name, results in runs.items():
                results.append(measure(systems[name], Path(directory).resolve(), args))
                print(f"run {number}, {name}: {results[-1]}", flush=True)
    medians = {name: Result(*map(statistics.median, zip(*results, strict=True))) for name, results in runs.items()}
    ours = medians.get("drigs")
    for name, median in medians.items():
        line = f"median of {args.runs}, {name}: {median}"
        if ours and name != "drigs":
            rate, latency = (mine / theirs for mine, theirs in zip(ours, median, strict=True))
            line += f" (drigs: {rate:.2f} x the rate, {latency:.2f} x the latency)"
        print(line)
    if ours and "hyperqueue" in medians and ours.tasks_per_second < TARGET_RATIO * medians["hyperqueue"].tasks_per_second:
        sys.exit(f"the ratio of the rates is below the target of {TARGET_RATIO}")


if __name__ == "__main__":
    main()

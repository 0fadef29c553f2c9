"""Runs `program` as many jobs at once, on three machines of which one is lost."""

import contextlib
import io
import json
import random
import select
import shutil
import socket
import sys
import tarfile
import tempfile
import threading
import time
import traceback
import unittest
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from cluster import SLOW_RAFT, Cluster
from drigs_testing import TIMEOUT, wait_for
from histories.lab import HTTP, LABS, chosen_seeds

from . import program
from .by_hand import RunByHand

# More programs at once would overload two cores.
HISTORIES_PER_LAB, MACHINES = 10, 3
# Jobs on one node run on the machine with this label, so one loss hits all jobs.
DOOMED = "doomed=yes"
# The seconds for which a job is watched for more snapshots. Suspensions are rationed, so none has to come.
WATCH = 6
# The seconds to wait for a snapshot that must come. A suspension of 2 s on a busy machine delays the next by 200 s.
RATIONED = 4 * TIMEOUT
# If all histories started or ended at once, a busy machine would answer the commands too late.
COMMANDS = threading.Semaphore(4)


class InstantTest(unittest.TestCase):
    def check_seeds(self, seeds, pause):
        """`pause` is the seconds between two bursts of a program. A shorter one exposes more, and takes more CPU time."""
        seeds = chosen_seeds(seeds)
        batches = [seeds[it : it + HISTORIES_PER_LAB] for it in range(0, len(seeds), HISTORIES_PER_LAB)]
        with ThreadPoolExecutor(LABS) as pool:
            failed = [str(seed) for batch in pool.map(lambda it: run_batch(it, pause), batches) for seed in batch]
        if failed:
            self.fail(f"{len(failed)} of {len(seeds)} histories failed; repeat them with DRIGS_TEST_SEEDS={','.join(failed)}")


def run_batch(seeds, pause):
    """Returns the seeds that fail."""
    lease = f"{10 + len(seeds) // 5}s"
    with Cluster(controllers=1, workers=0, controller_env=SLOW_RAFT, controller_args=["--lease", lease]) as cluster:
        shutil.copy(program.__file__, cluster.cwd)
        for _ in range(MACHINES - 1):
            cluster.add_worker(inbound=True)
        doomed = cluster.add_worker(["--label", DOOMED], inbound=True)
        runs = [cluster.enter_context(Run(cluster, it, pause)) for it in seeds]
        with ThreadPoolExecutor(len(runs)) as pool:
            good = [it for it in pool.map(lambda it: it.passing(it.before_the_loss), runs) if it]
            doomed.destroy()
            wait_for("the deletion", lambda: cluster.drigs("worker", "delete", "-y", doomed.name, check=False).returncode == 0)
            cluster.add_worker(["--label", DOOMED], inbound=True)
            good = [it for it in pool.map(lambda it: it.passing(it.after_the_loss), good) if it]
        print(f"{len(good)} histories passed, with {sum(it.checked for it in good)} snapshots and restored directories", file=sys.stderr)
        return [it.seed for it in runs if it not in good]


class Run(contextlib.ExitStack):
    """One history: a job that may be requeued, loses a machine, may be requeued again, and completes."""

    def __init__(self, cluster, seed, pause):
        super().__init__()
        self.cluster, self.seed, self.pause, self.rng = cluster, seed, pause, random.Random(f"history {seed}")
        # A third of the jobs of each kind.
        self.nodes = MACHINES if (seed + seed // len(program.KINDS)) % 3 == 0 else 1
        self.by_hand = self.enter_context(RunByHand(seed, self.nodes))
        self.server = self.enter_context(socket.create_server((cluster.controllers[0].host, 0)))
        self.job, self.attempt, self.checked = None, 0, 0
        # The first counter in the newest snapshot that was read, and the step of the newest that was checked.
        self.seen, self.stored = None, 0

    def passing(self, part):
        """Returns this run if `part` succeeds."""
        try:
            part()
            return self
        except Exception as error:
            cause = error if isinstance(error, AssertionError) else traceback.format_exc()
            logs = [self.cluster.drigs("logs", self.job, "--attempt", it + 1, check=False).stdout for it in range(self.attempt + 1)]
            what = f"seed {self.seed} ({program.kind_of(self.seed)}, {self.nodes} nodes, attempt {self.attempt})"
            print(f"\n--- {what} failed: {cause}\n{''.join(logs)}", end="", file=sys.stderr)
            self.cluster.drigs("cancel", self.job, check=False)

    def before_the_loss(self):
        host, port = self.server.getsockname()
        flags = ["--resumable", "--files", "program.py", "--nodes", self.nodes, "--backend", "distributed", "-c", "0.1", "--retry", 3]
        flags += ["-e", f"CONTROL={host}:{port}", *(["-l", DOOMED] if self.nodes == 1 else [])]
        with COMMANDS:
            self.job = self.cluster.submit(*flags, "--", "python3", "-S", "program.py", self.seed, self.pause)
            self.start()
        self.maybe_requeue()
        wait_for("a snapshot with a counter", lambda: self.check_snapshot() or self.stored, RATIONED, interval=2)
        self.watch()

    def after_the_loss(self):
        self.start()
        self.maybe_requeue()
        self.watch()
        connection, lines = self.first_rank
        program.send(connection, "end")
        last_step = json.loads(lines.readline())
        wait_for("the end", lambda: self.state() in ("COMPLETED", "FAILED", "CANCELLED"), interval=1)
        assert self.state() == "COMPLETED", self.cluster.drigs("explain", self.job).stdout
        with COMMANDS, tempfile.TemporaryDirectory() as copy:
            self.cluster.drigs("cp", f"{self.job}:", copy)
            self.by_hand.check("the result", program.read_files(copy), last_step)
        self.by_hand.check("the last snapshot", self.snapshot(), last_step)

    def start(self):
        """Waits for the next attempt, checks the directory of each rank, and tells each the address of the next."""
        ranks = {}
        while len(ranks) < self.nodes:
            wait_for("a rank to start", lambda: select.select([self.server], [], [], 5)[0], interval=0)
            connection, (host, _) = self.server.accept()
            self.enter_context(connection).settimeout(TIMEOUT)
            lines = self.enter_context(connection.makefile())
            rank, port, files = json.loads(lines.readline())
            assert rank not in ranks, f"rank {rank} started twice"
            ranks[rank] = connection, lines, (host, port), files
        self.attempt += 1
        connections, readers, addresses, directories = zip(*(ranks[it] for it in range(self.nodes)), strict=True)
        assert len({host for host, _ in addresses}) == self.nodes, "two nodes share a machine"
        assert all(it == directories[0] for it in directories), "the nodes got different directories"
        self.by_hand.check("the restored directory", directories[0])
        self.checked += self.attempt > 1
        for rank, connection in enumerate(connections):
            program.send(connection, addresses[(rank + 1) % self.nodes])
        self.first_rank = connections[0], readers[0]

    def maybe_requeue(self):
        if self.rng.random() < 0.25:
            time.sleep(self.rng.uniform(1, 4))
            self.cluster.drigs("requeue", self.job)
            self.start()

    def watch(self):
        for _ in range(WATCH // 2):
            time.sleep(2)
            self.check_snapshot()

    def check_snapshot(self):
        """Checks the snapshot if it is new."""
        if (counter := self.counter()) == self.seen:
            return
        self.seen, files = counter, self.snapshot()
        step = program.counted_steps(files)
        # An attempt that takes over a directory can start ahead of the snapshot.
        if not (self.nodes == 1 and self.stored <= step < self.by_hand.counted):
            self.by_hand.check("the snapshot", files)
            self.stored, self.checked = step, self.checked + 1

    def state(self):
        return json.loads(self._get(""))["status"]

    def counter(self):
        try:
            return self._get("/artifacts/download?kind=checkpoint&path=node-0/counter")
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 404, error.read()

    def snapshot(self):
        """Returns the files of `drigs cp --checkpoint`. A request takes much less CPU time than that command."""
        with tarfile.open(fileobj=io.BytesIO(self._get("/artifacts/download?kind=checkpoint"))) as tar:
            return {it.name: None if it.isdir() else tar.extractfile(it).read().decode("latin-1") for it in tar}

    def _get(self, path):
        headers = {"Authorization": f"Bearer {self.cluster.secret}"}
        request = urllib.request.Request(f"{self.cluster.controllers[0].url}/v1/jobs/{self.job}{path}", headers=headers)
        with HTTP.open(request, timeout=TIMEOUT) as response:
            return response.read()

"""Runs many histories at once, on a few clusters."""

import contextlib
import io
import json
import os
import shutil
import sys
import tarfile
import threading
import traceback
import unittest
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from cluster import SLOW_RAFT, Cluster
from drigs_testing import TIMEOUT, wait_for
from loop_disk import loop_disk

from .generate import MAX_NODES, generate
from .run import Run

HISTORIES_PER_LAB, LABS = 25, 2
# What a history waits for in place of a machine's address, if all disks are to be filled.
ALL_DISKS = "all disks"
# It leaves root's reserve alone, because all jobs here run as root.
FILL = "while [ $(stat -f -c %a .) -gt 0 ]; do fallocate -l 20M $((n += 1)); sleep 0.05; done; sleep 600"
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class HistoryTest(unittest.TestCase):
    def check_seeds(self, seeds):
        seeds = chosen_seeds(seeds)
        batches = [seeds[it : it + HISTORIES_PER_LAB] for it in range(0, len(seeds), HISTORIES_PER_LAB)]
        with ThreadPoolExecutor(LABS) as pool:
            failed = [str(seed) for batch in pool.map(run_batch, batches) for seed in batch]
        if failed:
            self.fail(f"{len(failed)} of {len(seeds)} histories failed; repeat them with DRIGS_TEST_SEEDS={','.join(failed)}")


def chosen_seeds(default):
    if not (chosen := os.environ.get("DRIGS_TEST_SEEDS")):
        return default
    ranges = (it.split("-") for it in chosen.split(","))
    return [seed for it in ranges for seed in range(int(it[0]), int(it[-1]) + 1)]


def run_batch(seeds):
    """Returns the seeds that fail."""
    with Cluster(controllers=1, workers=0, controller_env=SLOW_RAFT, controller_args=["--lease", "10s"]) as cluster:
        for _ in range(MAX_NODES):
            add_machine(cluster)
        lab = SharedLab(cluster, len(seeds))
        with ThreadPoolExecutor(len(seeds)) as pool:
            results = [pool.submit(lab.passes, it) for it in seeds]
            lab.cause_faults()
        return [seed for seed, it in zip(seeds, results, strict=True) if not it.result()]


class SharedLab:
    """A cluster for `count` histories. A fault happens only while all unfinished histories wait for one, so no job is hit by chance."""

    def __init__(self, cluster, count):
        self.cluster, self.unfinished, self.changed = cluster, count, threading.Condition()
        # The hosts of each history that waits for a loss, and the histories that the next loss hits.
        self.waiting, self.chosen, self.ready, self.is_broken = {}, set(), set(), False

    def passes(self, seed):
        try:
            with Run(generate(seed), self) as run:
                try:
                    run.check()
                    return True
                except Exception as error:
                    cause = error if isinstance(error, AssertionError) else traceback.format_exc()
                    print(f"\n--- seed {seed} failed: {cause}\n{run.describe()}\n", end="", file=sys.stderr)
                    for job in run.jobs:
                        self.cluster.drigs("cancel", job, check=False)
                    return False
        finally:
            with self.changed:
                self.unfinished -= 1
                self.changed.notify_all()

    @contextlib.contextmanager
    def losing_one_of(self, hosts):
        """Waits until one of these machines is the next to be lost, runs the block, and waits for the loss. The first is preferred."""
        me = threading.get_ident()
        with self.changed:
            self.waiting[me] = hosts
            self.changed.notify_all()
            self.changed.wait_for(lambda: me in self.chosen or self.is_broken)
        try:
            yield
        finally:
            with self.changed:
                self.ready.add(me)
                self.changed.notify_all()
                self.changed.wait_for(lambda: me not in self.chosen or self.is_broken)
        assert not self.is_broken, "the lab did not recover from a fault"

    def fill_disks(self):
        """Returns once another user's jobs have filled all disks, and were stopped."""
        with self.losing_one_of([ALL_DISKS]):
            pass

    def cause_faults(self):
        """Returns when all histories have finished."""
        with self.changed:
            try:
                while self.changed.wait_for(lambda: len(self.waiting) == self.unfinished) and self.waiting:
                    wishes = Counter(hosts[0] for hosts in self.waiting.values())
                    # A job without snapshots never waits for a loss, and must not suffer one.
                    host = ALL_DISKS if ALL_DISKS in wishes else wishes.most_common(1)[0][0]
                    self.chosen = {it for it, hosts in self.waiting.items() if host in hosts}
                    self.changed.notify_all()
                    self.changed.wait_for(lambda: self.ready == self.chosen)
                    if host == ALL_DISKS:
                        run_careless_jobs(self.cluster)
                    else:
                        replace_machine(self.cluster, next(it for it in self.cluster.workers if it.host == host))
                    self.waiting = {it: hosts for it, hosts in self.waiting.items() if it not in self.chosen}
                    self.chosen, self.ready = set(), set()
                    self.changed.notify_all()
            except BaseException:
                self.is_broken = True
                self.changed.notify_all()
                raise

    def state(self, job):
        return json.loads(self._get(job))["status"]

    def snapshot(self, job):
        """Returns the files of `drigs cp --checkpoint`. A request takes much less CPU time than that command."""
        try:
            archive = self._get(f"{job}/artifacts/download?kind=checkpoint")
        except urllib.error.HTTPError as error:
            with error:
                assert error.code == 404, error.read()
            return {}
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            return {it.name: tar.extractfile(it).read().decode() for it in tar if it.isfile()}

    def _get(self, path):
        headers = {"Authorization": f"Bearer {self.cluster.secret}"}
        request = urllib.request.Request(f"{self.cluster.controllers[0].url}/v1/jobs/{path}", headers=headers)
        with HTTP.open(request, timeout=TIMEOUT) as response:
            return response.read()


def add_machine(cluster):
    """Adds a worker whose disk is 90 % full."""
    disk = cluster.enter_context(loop_disk())
    usage = shutil.disk_usage(disk)
    with (disk / "videos").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, usage.free - usage.total // 10)
    worker = cluster.add_worker(inbound=True, start=False)
    worker.data = disk / "data"
    worker.start()
    cluster.wait_for_worker(worker)


def run_careless_jobs(cluster):
    (project := cluster.cwd / "careless").mkdir(exist_ok=True)
    (project / "fill.sh").write_text(FILL)
    options = {"token": cluster.token("careless"), "cwd": project}
    workers = [it.name for it in cluster.workers if it.process.poll() is None]
    jobs = [cluster.submit("-c", "0.1", "-l", f"worker={it}", "--files", ".", "--", "sh", "fill.sh", **options) for it in workers]
    for job in jobs:
        wait_for("a full disk", lambda job=job: "DISK_FULL" in cluster.drigs("events", "--job", job).stdout, interval=1)
        wait_for("a deletion", lambda job=job: "FILES_DELETED" in cluster.drigs("events", "--job", job).stdout, interval=1)
        cluster.drigs("cancel", job, check=False)
        wait_for("the end", lambda job=job: cluster.drigs("storage", "delete", job, check=False).returncode == 0, interval=1)


def replace_machine(cluster, worker):
    worker.destroy()
    wait_for("the worker to be deleted", lambda: cluster.drigs("worker", "delete", "-y", worker.name, check=False).returncode == 0)
    add_machine(cluster)

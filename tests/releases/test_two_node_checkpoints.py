"""A job on two machines resumes from the snapshots of the previous release, and goes on while its workers are upgraded."""

import dataclasses
import unittest

from cluster import SLOW_RAFT, Cluster
from drigs_testing import DRIGS, previous_release, wait_for
from histories.generate import PLACES, History, Style
from histories.lab import SharedLab
from histories.run import Run

OLD_DRIGS = previous_release.program()
ONE_PATH = Style("one path", True, "none", "index", 0, "rank 0", "each rank")
NUMBERED = dataclasses.replace(ONE_PATH, layout="directories")
STYLES = [(ONE_PATH, PLACES[0]), (NUMBERED, PLACES[2]), (dataclasses.replace(NUMBERED, is_sharded=False, keep=1), PLACES[1])]


class TwoNodeCheckpoints(unittest.TestCase):
    def setUp(self):
        self.cluster = cluster = self.enterContext(Cluster(1, 0, controller_env=SLOW_RAFT, controller_program=OLD_DRIGS))
        self.wait_for_level()
        lab = SharedLab(cluster, len(STYLES))
        self.first, self.second = (cluster.add_worker(program=OLD_DRIGS, inbound=True) for _ in range(2))
        histories = (History(seed, style, place, 2, 8, (), frozenset(), 0, {}) for seed, (style, place) in enumerate(STYLES))
        self.ranks = {self.enterContext(Run(it, lab)): None for it in histories}
        for run in self.ranks:
            run.submit()
        self.start()
        self.save(2)

    def test_resumes_after_an_upgrade(self):
        self.act("hold")
        self.act("requeue")
        self.wait_until_stopped()
        self.upgrade(*self.cluster.controllers, self.first, self.second)
        self.act("release")
        self.finish()

    def test_goes_on_during_an_upgrade(self):
        for step, daemons in enumerate([self.cluster.controllers, [self.second, self.first]], 3):
            self.upgrade(*daemons)
            self.save(step)
        self.act("requeue")
        self.finish()

    def test_the_last_snapshot_stays_while_the_workers_differ(self) -> None:
        self.upgrade(*self.cluster.controllers, self.first)
        for run, ranks in self.ranks.items():
            run.train(ranks, 3)
        self.act("hold")
        self.act("requeue")
        self.wait_until_stopped()
        self.upgrade(self.second)
        self.act("release")
        self.finish()

    def finish(self):
        """Restarts twice more, because a snapshot of the release must not outlast a newer one."""
        for step in 6, 7:
            self.start()
            self.save(step)
            self.act("requeue")
        self.start()
        for run, ranks in self.ranks.items():
            run.finish(ranks)

    def start(self):
        self.ranks = {run: run.start() for run in self.ranks}

    def save(self, step):
        for run, ranks in self.ranks.items():
            run.train(ranks, step)
        for run in self.ranks:
            run.wait_until_stored(step)

    def act(self, command):
        self.cluster.drigs(command, *(run.jobs[-1] for run in self.ranks))

    def wait_until_stopped(self):
        wait_for("the jobs to stop", lambda: all(self.cluster.state(run.jobs[-1]) in ("PENDING", "QUEUED") for run in self.ranks))

    def upgrade(self, *daemons):
        for daemon in daemons:
            daemon.kill()
            daemon.program = DRIGS
            daemon.start()
            self.wait_for_level()

    def wait_for_level(self):
        self.cluster.leader()

        def has_risen():
            status = self.cluster.json("cluster", "status")
            return status["feature_level"] == status["members"][0]["feature_level"]

        wait_for("the feature level", has_risen)

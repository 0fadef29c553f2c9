"""The current client with older workers or controllers. `rolling-upgrade` runs this with the release as `DRIGS_OLD_BIN`."""

import os
import time

from cluster import DRIGS, ClusterTest, wait_for
from failover_helpers import PAST_THE_LEASE, FailoverTest
from terminal import Terminal


class MixedCluster(ClusterTest):
    def check_shell(self, expected, *flags):
        terminal = Terminal(self.cluster, "shell", *flags)
        terminal.expect("# ")
        self.assertEqual(terminal.evaluate("$(cat /proc/$PPID/comm)"), expected)
        terminal.type("exit 5\n")
        self.assertEqual(terminal.wait(), 5)


class OldWorker(MixedCluster):
    options = {"controllers": 1, "workers": 0}

    def test_old_workers_and_their_jobs(self):
        cluster = self.cluster
        old = cluster.add_worker(program=os.environ["DRIGS_OLD_BIN"])
        job = cluster.submit("--", "sleep", 3600)
        self.assertIn("upgrade", cluster.error("exec", job, "true"))
        self.check_shell("python3")

        cluster.add_worker()
        self.check_shell("drigs-exec")
        self.check_shell("python3", "--label", f"worker={old.name}")

        old.kill()
        old.program = DRIGS
        old.start()
        wait_for("the new agent", lambda: "before its worker was upgraded" in cluster.error("exec", job, "true"))
        cluster.drigs("requeue", job)
        wait_for("the next attempt", lambda: cluster.drigs("exec", job, "true", check=False).returncode == 0)


class OldController(MixedCluster):
    options = {"controllers": 0, "workers": 0}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster.add_controller(program=os.environ["DRIGS_OLD_BIN"])
        cls.cluster.leader()
        cls.cluster.add_worker()

    def test_jobs_small_files_and_shell_work(self):
        (self.cluster.cwd / "note").write_text("hello")
        self.assertEqual(self.cluster.drigs("run", "--chdir", "/", "--", "pwd").stdout, "/\n")
        self.assertEqual(self.cluster.drigs("run", "--files", "note", "--", "cat", "note").stdout, "hello")
        self.check_shell("python3")

    def test_new_features_ask_for_an_upgrade(self):
        job = self.cluster.submit("--", "sleep", 3600)
        self.cluster.wait_for_state(job, "RUNNING")
        submissions = (f"submit {flag} -- true" for flag in ("--secret KEY", "--artifacts out"))
        for line in (f"exec {job} true", "secret set KEY", f"cp {job}:note copy", *submissions):
            with self.subTest(line):
                self.assertIn("upgrade", self.cluster.error(*line.split(), input="value"))


class OldWorkerFailover(FailoverTest):
    def test_job_on_an_old_worker_neither_freezes_nor_moves_early(self):
        cluster = self.start(workers=1, controllers=1)
        old = cluster.add_worker(program=os.environ["DRIGS_OLD_BIN"])
        cluster.drigs("worker", "drain", "worker-1")
        job, _ = self.submit_ticker()
        cluster.drigs("worker", "resume", "worker-1")
        old.kill()
        time.sleep(PAST_THE_LEASE + 10)
        self.assertTrue(self.is_executing())
        old.start()
        self.finish(job, [1])

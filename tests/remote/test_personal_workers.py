"""A worker without root, and a notebook, take only their owner's jobs."""

import os
import subprocess
import unittest

from cluster import Cluster, ClusterTest
from drigs_testing import DRIGS, ROOT, TIMEOUT, previous_release, wait_for

NOBODY = 65534
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]


def add_worker(cluster, *args, token=None, user=None, root=False, start=True):
    """Adds a worker with the given token, or else with a new join token for `user` or for all."""
    worker = cluster.add_worker(args, start=False)
    if token or user:
        worker.env["DRIGS_TOKEN"] = token or cluster.token(user, "worker")
    if not root:
        os.chown(worker.dir, NOBODY, NOBODY)
        worker.program, worker.args = AS_NOBODY[0], [*AS_NOBODY[1:], DRIGS, *worker.args]
        cluster.callback(setattr, worker, "program", DRIGS)
    if start:
        worker.start()
        cluster.wait_for_worker(worker)
    return worker


def view(cluster, worker):
    return next(it for it in cluster.json("workers") if it["name"] == worker.name)


def submit(cluster, worker, user, script="true"):
    return cluster.submit("-u", user, "-l", f"worker={worker.name}", "-C", "/", "--", "sh", "-c", script)


class PersonalWorkers(ClusterTest):
    options = {"controllers": 1, "workers": 0, "run_as": None}

    def assert_waits(self, worker, user):
        job = submit(self.cluster, worker, user)
        explanation = self.cluster.json("explain", job)
        self.assertEqual(explanation["reason"], "INFEASIBLE")
        self.assertIn("personal, and take", " ".join(explanation["lines"]))
        return job

    def assert_runs(self, worker, user):
        self.cluster.wait_for_state(submit(self.cluster, worker, user), "COMPLETED")

    def assert_only_for(self, worker, owner):
        self.assertEqual(view(self.cluster, worker)["owner"], owner)
        others = self.assert_waits(worker, "bob")
        self.assert_runs(worker, owner)
        self.assertEqual(self.cluster.json("inspect", others)["status"], "QUEUED")

    def test_the_token_or_the_worker_names_the_owner(self):
        for owner, args, options in [
            ("ann", [], {"user": "ann"}),
            ("ann", ["--owner", "ann"], {}),
            ("nobody", [], {"token": self.cluster.secret}),
            # Neither of these workers asks to be personal.
            ("ann", ["--run-as", "agent"], {"user": "ann"}),
            ("ann", ["--run-as", "daemon"], {"user": "ann", "root": True}),
        ]:
            with self.subTest(args=args, options=list(options)):
                self.assert_only_for(add_worker(self.cluster, *args, **options), owner)
        self.assertRegex(self.cluster.drigs("workers").stdout, r"(?s)OWNER.* ann\b")

    def test_a_worker_is_shared_if_both_sides_choose_that(self):
        for args, root in (["--run-as", "agent"], False), (["--ephemeral"], True):
            worker = add_worker(self.cluster, *args, root=root)
            self.assertNotIn("owner", view(self.cluster, worker))
            for user in "daemon", "bin":
                self.assert_runs(worker, user)

    def test_a_worker_without_an_owner_says_so_and_takes_no_jobs_until_it_has_one(self):
        worker = add_worker(self.cluster)
        self.assertIn("--owner NAME", view(self.cluster, worker)["reason"])
        wait_for("the warning", lambda: "has no owner" in worker.log.read_text())
        job = self.assert_waits(worker, "nobody")
        worker.kill()
        worker.args += ["--owner", "nobody"]
        worker.start()
        self.cluster.wait_for_state(job, "COMPLETED")

    def test_a_worker_is_refused_if_its_token_names_another_owner(self):
        worker = add_worker(self.cluster, "--owner", "bob", user="ann", start=False)
        worker.start()
        self.assertNotEqual(worker.process.wait(TIMEOUT), 0)
        self.assertIn("only for the jobs of ann", worker.log.read_text())

    def test_a_new_user_does_not_get_the_workers_of_a_deleted_one(self):
        cluster = self.cluster
        cluster.token("cy")
        with_token, with_secret = add_worker(cluster, user="cy"), add_worker(cluster, "--owner", "cy", token=cluster.secret)
        cluster.drigs("user", "delete", "cy", "--yes")
        cluster.token("cy")
        self.assertEqual([it["name"] for it in cluster.json("token", "list") if "'owner': 'cy'" in str(it)], [])
        with_secret.kill()
        with_secret.start()
        wait_for("the second registration", lambda: with_secret.log.read_text().count("joined the cluster") == 2)
        for worker in with_token, with_secret:
            self.assertEqual(view(cluster, worker)["owner"], "cy (removed)")
            self.assert_waits(worker, "cy")

    def test_a_notebook_is_personal_unless_it_is_told_otherwise(self):
        def notebook(**options):
            worker = add_worker(self.cluster, root=True, start=False, user=options.pop("user", None))
            env = {"JOIN": self.cluster.env["DRIGS_CONTROLLERS"], "HOME": worker.dir, "NAME": worker.name, "GPUS": "none", "LIFETIME": "1h"}
            env = {**worker.env, **{f"DRIGS_{name}": value for name, value in {**env, **options}.items()}}
            command = [*worker.prefix, "sh", ROOT / "deploy/notebook/worker.sh"]
            with worker.log.open("w") as log:
                worker.process = subprocess.Popen(command, env=env, stdout=log, stderr=log)
            self.cluster.wait_for_worker(worker)
            return worker

        self.assert_only_for(notebook(user="ann"), "ann")
        self.assert_waits(notebook(), "root")
        self.assert_runs(notebook(RUN_AS="agent"), "bob")


class Server(unittest.TestCase):
    def test_one_persons_server_needs_no_flag(self):
        with Cluster(controllers=0, workers=0) as cluster:
            os.chown(cluster.cwd, NOBODY, NOBODY)
            drigs = [*AS_NOBODY, "env", "-u", "DRIGS_TOKEN", DRIGS]
            server = cluster.spawn(*drigs, "server", "--gpus", "none", stderr=subprocess.DEVNULL)
            cluster.callback(server.wait, TIMEOUT)
            cluster.callback(server.terminate)
            wait_for("the server", lambda: "READY" in cluster.run(*drigs, "workers", check=False).stdout)
            self.assertEqual(cluster.run(*drigs, "run", "--", "id", "-un").stdout, "nobody\n")
            self.assertIn("every worker is personal", cluster.run(*drigs, "submit", "-u", "bob", "--", "true").stderr)


class Upgrade(unittest.TestCase):
    def test_a_worker_keeps_its_jobs_and_becomes_personal_when_the_level_rises(self):
        limit = {"DRIGS_MAX_FEATURE_LEVEL": str(previous_release.LEVEL)}
        with Cluster(controllers=1, workers=0, run_as=None, controller_env=limit) as cluster:
            self.assertIs(cluster.json("settings")["private_jobs"], True)
            self.assertIn("feature level 33", cluster.error("token", "create", "--role", "worker", "--user", "ann"))
            known = add_worker(cluster, "--run-as", "agent")
            running = submit(cluster, known, "bob", f"until [ -e {known.dir}/go ]; do sleep 0.1; done")
            cluster.wait_for_state(running, "RUNNING")
            known.kill()
            known.args += ["--owner", "ann"]
            new = add_worker(cluster, "--owner", "ann", start=False)
            for worker, text in (known, "gets everyone's jobs until"), (new, "needs a cluster at feature level 33"):
                worker.start()
                wait_for(text, lambda worker=worker, text=text: text in worker.log.read_text())

            controller = cluster.controllers[0]
            controller.kill()
            del controller.env["DRIGS_MAX_FEATURE_LEVEL"]
            controller.start()
            cluster.wait_for_worker(new)
            wait_for("the owner", lambda: [it.get("owner") for it in cluster.json("workers")] == ["ann", "ann"])
            (known.dir / "go").touch()
            cluster.wait_for_state(running, "COMPLETED")
            self.assertEqual(cluster.json("inspect", running)["task_list"][0]["attempt"], 1)
            self.assertIn("personal, and takes only the jobs of its owner", cluster.drigs("explain", submit(cluster, known, "bob")).stdout)

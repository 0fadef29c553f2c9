"""`drigs user`, `whoami`, `jobs --me` and `worker drain --wait`."""

import shutil
import subprocess
import unittest

from cluster import Cluster, ClusterTest
from drigs_testing import DRIGS, TIMEOUT, wait_for
from logins import log_in
from terminal import Terminal


class Users(ClusterTest):
    options = {"controllers": 1, "tls": True}

    def users(self):
        return {it["name"]: it for it in self.cluster.json("user", "list")}

    def test_identities(self):
        cluster = self.cluster
        cy, ada = log_in(cluster, "cy", "--expires", "1d"), log_in(cluster, "ada", "--role", "admin")
        self.assertRegex(cy.line, r"\Adrigs login drigs1_\S+\n\Z")
        self.assertRegex(cy.drigs("whoami").stdout, r"\AUser +cy\nRole +user\nCredential +token cy-\w+\n\Z")
        self.assertRegex(ada.drigs("whoami").stdout, r"User +ada\nRole +admin\n.*\nSubmits as +laptop")
        self.assertEqual(log_in(cluster, "李", "--role", "viewer").json("whoami")["role"], "viewer")
        self.assertEqual(cluster.json("whoami")["credential"], "cluster secret")
        for user, job in [(it, it.submit("--hold", "--", "true")) for it in (cy, ada)]:
            self.assertEqual([it["job_id"] for it in user.json("jobs", "--me")], [job])
        self.assertRegex(cy.drigs("slurm", "srun", DRIGS, "whoami").stdout, r"User +cy\nRole +user\nCredential +token of attempt")
        self.assertIsNotNone(self.users()["cy"]["expires_at"])
        self.assertIn("drigs token delete cy-", cluster.drigs("user", "create", "cy", "--role", "viewer").stderr)
        self.assertRegex(cluster.drigs("user", "list").stdout, r"\ncy +viewer +2 +never")
        for user, args, expected in [
            (ada, ["delete", "ada", "--yes"], "cannot remove yourself"),
            (ada, ["delete", "c", "--yes"], "no user `c`"),
            (ada, ["delete", "", "--yes"], "is empty"),
            (ada, ["create", "x", "--role", "worker"], "viewer, user or admin"),
            (cy, ["create", "x"], "role admin is required"),
            (cy, ["delete", "ada", "--yes"], "role admin is required"),
        ]:
            self.assertIn(expected, user.error("user", *args))

    def test_removal_is_confirmed_and_can_be_repeated(self):
        cluster = self.cluster
        ann, anna = log_in(cluster, "ann"), log_in(cluster, "anna")
        for user in (ann, anna):
            user.drigs("secret", "set", "KEY", input="value")
            user.job = user.submit("--artifacts", "out", "--", "sh", "-c", "echo result | tee out")
            user.wait_for_state(user.job, "COMPLETED")
        running = ann.submit("--artifacts", "out", "--", "sh", "-c", "trap 'sleep 2; date >out' TERM; echo ready; sleep 600 & wait")
        ann.wait_for_output(running, "ready")
        error = cluster.error("user", "delete", "ann")
        self.assertRegex(error, r"(?s)1 token.*1 unfinished job.*1 secret.*2 jobs.*the home.*the jobs remain.*--yes")
        refusal = Terminal(cluster, "user", "delete", "ann")
        refusal.type("\n")
        refusal.expect("aborted")
        self.assertEqual(ann.state(running), "RUNNING")

        removal = Terminal(cluster, "user", "delete", "ann")
        removal.type("y\n")
        removal.expect("waiting for 1 job")
        removal.process.kill()
        self.assertIn("first run `drigs user delete ann`", cluster.error("user", "create", "ann"))
        cluster.drigs("user", "create", "an")
        cluster.drigs("user", "delete", "ann", "--yes")
        self.assertEqual(cluster.state(running), "CANCELLED")
        self.assertNotIn("ann", self.users())

        cluster.drigs("user", "create", "ann")
        self.assertEqual(ann.drigs("whoami", check=False).returncode, 5)
        for command in (["jobs"], ["slurm", "squeue"]):
            self.assertIn("ask an admin for a new `drigs login` line", ann.error(*command))
        ann = log_in(cluster, "ann")
        self.assertEqual([len(user.json("secret", "list")) for user in (ann, anna)], [0, 1])
        ann.error("cp", f"{running}:out", "out")
        anna.drigs("cp", f"{anna.job}:out", "out")

    def test_drain_waits_for_jobs_unless_the_worker_is_resumed(self):
        cluster = self.cluster
        self.addCleanup(cluster.drigs, "worker", "resume", "w1")
        job = cluster.submit("--", "sleep", "600")
        cluster.wait_for_state(job, "RUNNING")
        for name, action, code, text in [("w1", ["worker", "resume", "w1"], 1, "was resumed"), ("worker-1", ["cancel", job], 0, "drained")]:
            drain = cluster.spawn(DRIGS, "worker", "drain", name, "--wait", stderr=subprocess.PIPE)
            self.assertTrue(any("waiting for 1 task" in line for line in drain.stderr))
            cluster.drigs(*action)
            self.assertEqual(drain.wait(TIMEOUT), code)
            self.assertIn(text, drain.stderr.read())


class WithoutTokens(unittest.TestCase):
    def test_whoami(self):
        with Cluster(controllers=0, workers=0) as cluster:
            del cluster.env["DRIGS_TOKEN"]
            nobody = {"program": shutil.copy(DRIGS, cluster.cwd), "user": 65534, "env": {"USER": "laptop"}}
            for flags, owner, credential in [([], "nobody", "uid 65534"), (["--insecure"], "laptop", "none (--insecure)")]:
                controller = cluster.spawn(DRIGS, "controller", "--data-dir", "data", *flags, stderr=subprocess.DEVNULL)
                wait_for("the controller", lambda: cluster.drigs("jobs", check=False).returncode == 0)
                self.assertEqual(cluster.json("whoami")["role"], "admin")
                caller = cluster.json("whoami", **nobody)
                self.assertEqual((caller["job_owner"], caller["credential"]), (owner, credential))
                controller.kill()
                controller.wait()

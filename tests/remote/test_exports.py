"""How a job's exported variables are stored, and who can read them."""

import shutil
import sys
import unittest

from cluster import Cluster, ClusterTest
from drigs_testing import ROOT, wait_for
from test_secrets import files_with, key_files

VALUE = "an-exported-value-4711"
SHOW = "--empty-dir", "--", "sh", "-c", "echo ${SEED-unset} ${HF_TOKEN-unset}"
SHELL = {"SEED": VALUE, "HF_TOKEN": "hf", "TMPDIR": "/tmp"}


def output(cluster, job):
    cluster.wait_for_state(job, "COMPLETED")
    return cluster.drigs("logs", job).stdout.split()


class Exports(ClusterTest):
    options = {"controllers": 1}

    def test_they_are_encrypted_and_private(self):
        cluster, value = self.cluster, "never-printed-4711"
        ann, bob = cluster.token("ann"), cluster.token("bob")
        job = cluster.submit("--empty-dir", "--", "true", env={"SEED": value}, token=ann)
        cluster.drigs("grant", job, "bob", token=ann)
        cluster.wait_for_state(job, "COMPLETED")
        can_read = [value in cluster.drigs("-o", "json", "inspect", job, token=it).stdout for it in (ann, bob, cluster.secret)]
        self.assertEqual(can_read, [True, False, True])
        wait_for("the worker to forget them", lambda: not files_with(cluster.dir, value))

    def test_a_rerun_keeps_them(self):
        job = self.cluster.submit(*SHOW, env=SHELL)
        self.assertEqual(output(self.cluster, job), [VALUE, "unset"])
        self.assertEqual(output(self.cluster, self.cluster.json("rerun", job, env={"SEED": "other"})["job_id"]), [VALUE, "unset"])

    def test_flags_choose_them(self):
        cases = {"-e HF_TOKEN": [VALUE, "hf"], "--export ALL": [VALUE, "hf"], "--export NONE": ["unset"] * 2, "-e SEED=1": ["1", "unset"]}
        jobs = {flags: self.cluster.submit(*flags.split(), *SHOW, env=SHELL) for flags in cases}
        self.assertEqual({flags: output(self.cluster, job) for flags, job in jobs.items()}, cases)

    def test_a_function_travels_with_an_upload(self):
        script = "mkdir code; cd code; touch a; greet() { echo hello; }; export -f greet; drigs run --files . -- bash -c greet"
        self.assertEqual(self.cluster.run("bash", "-c", script).stdout, "hello\n")

    def test_what_stays_behind_is_named(self):
        """flux-framework/flux-core#3326: an inherited TMPDIR is missing on the node."""
        planned = self.cluster.drigs("submit", "--dry-run", *SHOW, env=SHELL).stdout
        for text in (planned, self.cluster.error("run", "--empty-dir", "--", "false", env=SHELL)):
            self.assertRegex(text, r"(?s)HF_TOKEN \(credentials\).*TMPDIR")
        self.assertNotIn("HF_TOKEN", self.cluster.drigs("run", "--empty-dir", "--", "true", env=SHELL).stderr)

    def test_many_jobs_from_python_store_them_once(self):
        code = "import drigs; c = drigs.Client(); print(*[c.submit('printenv SEED', extra={'hold': True}) for _ in range(300)])"
        env = {"SEED": VALUE, "LARGE": "x" * 50_000, "PYTHONPATH": str(ROOT / "python"), "DRIGS_URL": self.cluster.controllers[0].url}
        jobs = self.cluster.run(sys.executable, "-Bc", code, env=env).stdout.split()
        self.cluster.drigs("cluster", "backup", "many")
        self.assertLess((self.cluster.cwd / "many").stat().st_size, 2_000_000)
        # The job that has the ciphertext may end first.
        self.cluster.drigs("cancel", *jobs[:-1])
        self.cluster.controllers[0].kill()
        self.cluster.controllers[0].start()
        self.cluster.drigs("release", jobs[-1])
        self.assertEqual(output(self.cluster, jobs[-1])[-1], VALUE)


class Restore(unittest.TestCase):
    def test_without_the_key_a_job_is_held_and_new_ones_run(self):
        with Cluster(controllers=1, workers=0) as cluster:
            (controller,) = cluster.controllers
            job = cluster.submit("--hold", *SHOW, env=SHELL)
            (key,) = key_files(controller)
            saved = shutil.copy(key, cluster.cwd)
            cluster.drigs("cluster", "backup", "backup")
            controller.kill()
            shutil.rmtree(controller.data)
            cluster.drigs("cluster", "restore", "backup", "--data-dir", controller.data, "--id", 1, "--peers", f"1={controller.address}")
            controller.start()
            cluster.add_worker()
            cluster.drigs("release", job)
            wait_for("the hold", lambda: "key" in cluster.drigs("explain", job).stdout)
            self.assertEqual(output(cluster, cluster.submit(*SHOW, env={"SEED": "new"})), ["new", "unset"])
            self.assertEqual(cluster.state(job), "PENDING")
            shutil.copy(saved, key)
            cluster.drigs("release", job)
            self.assertEqual(output(cluster, job)[-2:], [VALUE, "unset"])

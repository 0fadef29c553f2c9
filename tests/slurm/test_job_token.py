"""The access token with which a batch job calls the cluster."""

import shutil
import socket
import subprocess
import unittest

from drigs_testing import DRIGS, TIMEOUT, wait_for
from harness import SlurmCluster, SlurmTest

SAVE_TOKEN = "echo $DRIGS_TOKEN >token.new; mv token.new token"
WAIT = "until [ -e go ]; do sleep 0.1; done"


def start_job(cluster, *args, then="", **options):
    """Starts a job that waits for the file `go`. Returns the job's id and token."""
    job = cluster.sbatch(*args, script=f"set -e; {SAVE_TOKEN}; {WAIT}; {then}", **options)
    cluster.wait_for_text("token")
    return job, cluster.read("token").strip()


def finish(cluster, job):
    (cluster.cwd / "go").touch()
    cluster.wait_for_state(job, "COMPLETED")


class JobToken(SlurmTest):
    options = {"tls": True}

    def test_the_token_has_the_rights_of_an_ordinary_user_until_the_attempt_ends(self):
        cluster = self.cluster
        foreign = cluster.submit("--hold", "--", "true", token=cluster.token("bob"))
        job, token = start_job(cluster, token=cluster.token("root", "admin"))
        child = cluster.submit("--hold", "--", "true", token=token)
        self.assertEqual(cluster.json("inspect", child)["user"], "root")
        cluster.drigs("cancel", child, token=token)
        self.assertIn("belongs to bob", cluster.error("cancel", foreign, token=token))
        self.assertIn("admin", cluster.error("submit", "--user", "bob", "--", "true", token=token))
        for command in (("token", "create", "--user", "root"), ("token", "list"), ("worker", "drain", "worker-1")):
            self.assertIn("a job's token never has that role", cluster.error(*command, token=token))
        mistyped = token[:-1] + ("1" if token.endswith("0") else "0")
        self.assertIn("invalid token", cluster.error("jobs", token=mistyped))
        finish(cluster, job)
        cluster.wait_for_replicated_state(job, "COMPLETED")
        self.assertIn("has ended", cluster.error("jobs", token=token))

    def test_the_token_works_on_every_controller_after_restarts(self):
        cluster = self.cluster
        job, token = start_job(cluster, then='"$DRIGS_PROGRAM" inspect $DRIGS_JOB_ID')
        cluster.kill_leader()
        cluster.drigs("jobs", token=token)
        cluster.kill_controllers()
        cluster.start_controllers()
        for controller in cluster.controllers:
            cluster.drigs("-H", controller.address, "--deadline", TIMEOUT, "--stale", "jobs", token=token)
        finish(cluster, job)

    def test_the_token_is_in_no_log_and_on_no_disk(self):
        cluster = self.cluster
        job, token = start_job(cluster, then="env")
        finish(cluster, job)
        for output in (cluster.drigs("logs", job).stdout, cluster.read(f"slurm-{job}.out")):
            self.assertIn(f"DRIGS_TOKEN={'*' * len(token)}\n", output)
        found = subprocess.run(["grep", "-rlF", "-D", "skip", token.rsplit("_", 1)[1], cluster.dir], capture_output=True, text=True)
        self.assertEqual(found.stdout, "")

    def test_each_attempt_has_its_own_token(self):
        cluster = self.cluster
        job, first = start_job(cluster, "--requeue")
        cluster.drigs("requeue", job, token=first)
        second = wait_for("the next token", lambda: (token := cluster.read("token").strip()) != first and token)
        # A follower that accepts the second token has applied the end of the first attempt.
        cluster.drigs("jobs", token=second)
        self.assertIn("has ended", cluster.error("jobs", token=first))
        finish(cluster, job)

    def test_a_job_cannot_submit_while_its_owner_has_no_token(self):
        cluster = self.cluster
        own = cluster.json("token", "create", "--user", "ann")
        parent, token = start_job(cluster, token=own["token"])
        parent_dir = cluster.cwd
        cluster.new_directory()
        child, child_token = start_job(cluster, token=token)
        command = "echo up; read line; echo $line"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "token": child_token}
        to_itself, to_parent = (cluster.spawn(DRIGS, "exec", "-i", job, "--", "sh", "-c", command, **pipes) for job in (child, parent))
        self.assertEqual([client.stdout.readline() for client in (to_itself, to_parent)], ["up\n"] * 2)
        cluster.drigs("token", "delete", own["name"])
        self.assertNotEqual(to_parent.wait(TIMEOUT), 0)
        self.assertIn("all tokens of its owner ann", to_parent.stderr.read())

        def is_refused(token):
            return "all tokens of its owner ann" in cluster.drigs("submit", "--dry-run", "--", "true", token=token, check=False).stderr

        wait_for("the revocation", lambda: is_refused(token) and is_refused(child_token))
        self.assertEqual(cluster.drigs("exec", child, "--", "echo", "step", token=child_token).stdout, "step\n")
        cluster.error("exec", parent, "--", "true", token=child_token)
        self.assertEqual(to_itself.communicate("open\n", TIMEOUT)[0], "open\n")
        cluster.token("ann")
        wait_for("the new token", lambda: not is_refused(token))
        (parent_dir / "go").touch()
        finish(cluster, child)

    def test_other_jobs_get_no_token(self):
        output = self.cluster.drigs("run", "--", "env").stdout
        self.assertIn("DRIGS_JOB_ID=", output)
        self.assertNotRegex(output, "DRIGS_(TOKEN|CONTROLLERS|PROGRAM)")


class LostKey(unittest.TestCase):
    def test_a_lost_key_is_replaced_only_if_it_encrypts_nothing(self):
        with SlurmCluster(controllers=1, workers=1) as cluster:
            cluster.new_directory()
            keys = cluster.controllers[0].data / "secret-keys"
            self.assertFalse(keys.exists())
            cluster.batch(script="squeue")
            shutil.rmtree(keys)
            cluster.batch(script="squeue")
            cluster.drigs("secret", "set", "A", input="value")
            shutil.rmtree(keys)
            job = cluster.sbatch(script="true")
            cluster.wait_for_state(job, "FAILED")
            self.assertIn("reset-key", cluster.drigs("explain", job).stdout)
            self.assertEqual([secret["name"] for secret in cluster.json("secret", "list")], ["A"])


class WithoutClusterSecret(unittest.TestCase):
    """Where root needs no token, the job's token still limits the job, and stops working with the job."""

    def test_a_job_of_root_is_no_admin(self):
        for flags in (), ("--insecure",):
            with self.subTest(flags), SlurmCluster(controllers=0, workers=0) as cluster:
                cluster.env["DRIGS_TOKEN"] = ""
                data = cluster.dir / "server"
                server = [DRIGS, "server", "--gpus", "none", "--run-as", "agent", "--data-dir", data, *flags]
                cluster.callback(cluster.drigs, "worker", "stop-all", "--data-dir", data / "worker", check=False)
                cluster.spawn(*server, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
                wait_for("the server", lambda: cluster.drigs("token", "list", check=False).returncode == 0)
                cluster.wait_for_capabilities()
                cluster.new_directory()
                job, token = start_job(cluster, then="squeue")
                self.assertIn("a job's token never has that role", cluster.error("token", "list", token=token))
                finish(cluster, job)
                self.assertIn("has ended", cluster.error("jobs", token=token))


class BehindProxy(unittest.TestCase):
    def test_a_job_reaches_the_controllers_as_its_worker_does(self):
        with SlurmCluster(controllers=1, workers=0, tls="default") as cluster:
            cluster.new_directory()
            (cluster.cwd / "proxy.conf").write_text("Port 3128\nListen 10.77.0.9\nConnectPort 7070\nBasicAuth ann pass-word\n")
            cluster.spawn("tinyproxy", "-d", "-c", "proxy.conf", stdout=subprocess.DEVNULL)

            def is_listening():
                with socket.socket() as probe:
                    return probe.connect_ex(("10.77.0.9", 3128)) == 0

            wait_for("the proxy", is_listening)
            join = cluster.json("token", "create", "--role", "worker")["join"]
            worker = cluster.add_worker(join=join, env={"DRIGS_PROXY": "http://ann:pass-word@10.77.0.9:3128"})
            worker.shell("ip route del default; ip route add 10.77.0.9 via 10.77.1.1")
            output = cluster.batch("-J", "proxied", script='squeue -h -o %j; echo "$DRIGS_PROXY"')
            self.assertRegex(output, r"^proxied\n\*+\n$")

"""Secrets, their encryption key, and the setting that keeps jobs private."""

import base64
import hashlib
import json
import os
import select
import shutil
import subprocess
import termios
import unittest
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster, ClusterTest
from drigs_testing import DRIGS, TIMEOUT, wait_for

VALUE = "hf_made-up-4f1c9e77"


def request(cluster, token, path, method="GET", body=None):
    """Returns the status and text of a response of the HTTP API."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    message = urllib.request.Request(f"{cluster.leader().url}/v1/{path}", data, headers, method=method)
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(message, timeout=TIMEOUT)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def assert_job_gets(cluster, name, value, token=None):
    digest = hashlib.sha256(value.encode()).hexdigest()
    job = cluster.submit("--secret", name, "--", "sh", "-c", f'printf %s "${name}" | sha256sum | grep {digest}', token=token)
    cluster.wait_for_state(job, "COMPLETED")


def files_with(directory, text):
    return subprocess.run(["grep", "-rlF", "-D", "skip", "--", text, directory], capture_output=True, text=True).stdout.split()


def key_files(controller):
    return list(controller.data.glob("secret-keys/*.key"))


class Secrets(ClusterTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.ann, cls.bob, cls.viewer = cls.cluster.token("ann"), cls.cluster.token("bob"), cls.cluster.token("eve", "viewer")

    def test_a_printed_secret_is_masked_and_stored_nowhere(self):
        cluster = self.cluster
        cluster.drigs("secret", "set", "PRINTED", input=VALUE)
        job = cluster.submit("--secret", "PRINTED", "--", "sh", "-c", 'echo "MemoryError $PRINTED"; printf %s "$PRINTED" >&2; exit 1')
        cluster.wait_for_state(job, "FAILED")
        self.assertEqual(cluster.drigs("logs", job).stdout.count("*" * len(VALUE)), 2)
        for command in [("inspect", job), ("explain", job), ("events",), ("secret", "list")]:
            self.assertNotIn(VALUE, json.dumps(cluster.json(*command)))
        self.assertEqual(files_with(cluster.dir, VALUE), [])

    def test_values_arrive_unchanged(self):
        lines, large = "-----BEGIN\n ü $x 'y'\n-----END\n", "x" * 65536
        for sent, expected in [("one\n", "one"), ("\ufeff two \r\n", " two "), (lines, lines), (large + "\n", large)]:
            self.cluster.drigs("secret", "set", "TEXT", input=sent)
            assert_job_gets(self.cluster, "TEXT", expected)

    def test_users_cannot_reach_each_others_secrets(self):
        cluster = self.cluster
        cluster.drigs("secret", "set", "OWN", input="of ann", token=self.ann)
        self.assertEqual(cluster.json("secret", "list", token=self.bob), [])
        self.assertIn("drigs secret set OWN", cluster.error("submit", "--secret", "OWN", "--", "true", token=self.bob))
        cluster.drigs("secret", "set", "OWN", input="of bob", token=self.bob)
        for action in [("list",), ("set", "OWN"), ("delete", "OWN")]:
            self.assertIn("role admin", cluster.error("secret", *action, "--user", "ann", input="x", token=self.bob))
            self.assertIn("role user", cluster.error("secret", *action, input="x", token=self.viewer))
        self.assertIn("role admin", cluster.error("secret", "reset-key", "--force", token=self.bob))
        assert_job_gets(cluster, "OWN", "of ann", self.ann)
        assert_job_gets(cluster, "OWN", "of bob", self.bob)
        self.assertIn("set secrets: bob/OWN", cluster.drigs("events").stdout)
        cluster.drigs("secret", "delete", "OWN", "--user", "bob")
        self.assertEqual(cluster.json("secret", "list", token=self.bob), [])

    def test_mistakes_are_explained_without_quoting_the_value(self):
        for args, value, expected in [
            (["A", VALUE], "", "standard input"),
            ([f"A={VALUE}"], "", "standard input"),
            (["A"], "\n", "empty"),
            (["A"], VALUE * 4000, "64 KiB"),
            (["A"], VALUE + "\0", "base64"),
            (["../a"], VALUE, "letters"),
        ]:
            error = self.cluster.error("secret", "set", *args, input=value)
            self.assertIn(expected, error)
            self.assertNotIn(VALUE, error)

    def test_a_job_whose_secret_was_deleted_fails_with_the_remedy(self):
        cluster = self.cluster
        cluster.drigs("secret", "set", "GONE", input=VALUE)
        job = cluster.submit("--hold", "--secret", "GONE", "--", "true")
        cluster.drigs("secret", "delete", "GONE")
        cluster.drigs("release", job)
        cluster.wait_for_state(job, "FAILED")
        self.assertIn("drigs secret set GONE", cluster.drigs("explain", job).stdout)

    def test_a_terminal_hides_the_value_and_is_restored(self):
        for typed, code in [(f"{VALUE}ü\x7f\r", 0), (f"{VALUE}\x03", 130), (f"{VALUE}\rsecond line\r", 1)]:
            master, terminal = os.openpty()
            self.addCleanup(os.close, master)
            self.addCleanup(os.close, terminal)
            before = termios.tcgetattr(terminal)
            client = self.cluster.spawn(DRIGS, "secret", "set", "TYPED", stdin=terminal, stderr=terminal)
            self.assertTrue(select.select([master], [], [], TIMEOUT)[0], "no prompt")
            os.write(master, typed.encode())
            self.assertEqual(client.wait(TIMEOUT), code)
            self.assertNotIn(VALUE.encode(), os.read(master, 4096))
            self.assertEqual(termios.tcgetattr(terminal), before)
        assert_job_gets(self.cluster, "TYPED", VALUE)

    def test_http_routes(self):
        cluster, token = self.cluster, self.cluster.token("web")
        self.assertEqual(request(cluster, token, "secrets/KEY", "PUT", {"value": VALUE}), (204, ""))
        assert_job_gets(cluster, "KEY", VALUE, token)
        (listed,) = json.loads(request(cluster, token, "secrets")[1])["secrets"]
        self.assertEqual(listed, {"name": "KEY", "user": "web", "updated_at": listed["updated_at"]})
        for call, expected in [
            (("secrets/KEY",), 405),
            (("secrets?user=ann",), 403),
            (("secrets/KEY", "PUT", VALUE), 400),
            (("secrets/KEY", "DELETE"), 204),
            (("secrets/KEY", "DELETE"), 204),
        ]:
            status, text = request(cluster, token, *call)
            self.assertEqual(status, expected, text)
            self.assertNotIn(VALUE, text)
        self.assertIn("no secret `KEY`", cluster.error("secret", "delete", "KEY", token=token))

    def test_private_jobs_are_hidden_from_other_users(self):
        cluster, word = self.cluster, "confidential"
        failing = ["-e", f"WORD={word}", "--", "sh", "-c", f"echo MemoryError: {word} | tee result; exit 1"]
        job = cluster.submit("--artifacts", "result", *failing, token=self.ann)
        cluster.wait_for_state(job, "FAILED")
        commands = [f"{verb} {job}" for verb in ("inspect", "--stale inspect", "explain", "wait")]
        commands += [f"inspect {job}.0", "jobs -a", "events"]
        commands = [f"{command} -o json" for command in commands] + [f"logs {job}"]
        paths = [f"jobs/{job}{it}" for it in ("", "/tasks", "/explain", "/diagnose", "/logs", "/wait")] + ["jobs", "events"]

        def revealing(token):
            results = {it: cluster.drigs(*it.split(), token=token, check=False) for it in commands}
            found = [command for command, done in results.items() if word in done.stdout + done.stderr]
            return found + [path for path in paths if word in request(cluster, token, path)[1]]

        self.assertIn("role admin", cluster.error("settings", "set", "--private-jobs", "false", token=self.bob))
        for token in (self.bob, self.viewer):
            self.assertEqual(revealing(token), [])
            self.assertEqual(cluster.json("inspect", job, token=token)["status"], "FAILED")
            self.assertIn("belongs to ann", cluster.error("logs", job, token=token))
            self.assertIn("ann", cluster.error("cp", f"{job}:result", "copy", token=token))
            self.assertEqual(request(cluster, token, f"jobs/{job}/artifacts/download?path=result")[0], 403)
        for token in (self.ann, cluster.token("operator", "admin")):
            self.assertEqual(revealing(token), commands + paths)

        retried = cluster.submit("--retry", 20, *failing, token=self.ann)
        self.addCleanup(cluster.drigs, "cancel", retried)

        def explain_backoff(token):
            explanation = cluster.json("explain", retried, token=token)
            return explanation["reason"] == "BACKOFF" and " ".join(explanation["lines"])

        self.assertIn(word, wait_for("a retry", lambda: explain_backoff(self.ann)))
        self.assertNotIn(word, wait_for("a retry", lambda: explain_backoff(self.bob)))

        cluster.drigs("settings", "set", "--private-jobs", "false")
        self.addCleanup(cluster.drigs, "settings", "set", "--private-jobs", "true")
        addresses = [it.address for it in cluster.controllers]
        wait_for("replication", lambda: not any(cluster.json("--stale", "-H", it, "settings")["private_jobs"] for it in addresses))
        self.assertEqual(revealing(self.bob), commands + paths)


class Key(unittest.TestCase):
    def test_one_key_is_created_on_a_majority_and_outlives_its_leader(self):
        with Cluster(tls=True) as cluster:
            # A file in place of the key directory makes a controller unable to store the key.
            blockers = [it.data / "secret-keys" for it in cluster.controllers[1:]]
            for blocker in blockers:
                blocker.touch()
            cluster.error("--deadline", "1s", "secret", "set", "A", input=VALUE)
            self.assertEqual(cluster.json("secret", "list"), [])
            for blocker in blockers:
                blocker.unlink()
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda name: cluster.drigs("secret", "set", name, input=name + VALUE), "ABCD"))
            leader = cluster.leader()
            leader.kill()
            shutil.rmtree(leader.data)
            for name in "ABCD":
                assert_job_gets(cluster, name, name + VALUE)

            new = cluster.add_controller()
            wait_for("the new controller", lambda: "controller started" in new.log.read_text())
            cluster.drigs("cluster", "replace", leader.id, f"{new.id}={new.address}")
            (key,) = wait_for("the new controller to get the key", lambda: key_files(new))
            self.assertEqual(key.stat().st_mode & 0o777, 0o600)
            text = key.read_text()
            self.assertTrue(all("/secret-keys/" in path for path in files_with(cluster.dir, text.strip())))
            databases = [path.read_bytes() for path in new.data.iterdir() if path.is_file()]
            self.assertFalse(any(base64.b64decode(text) in data for data in databases))
            key.write_text("damaged")
            wait_for("the key file to be repaired", lambda: key.read_text() == text)

    def test_a_restored_cluster_needs_the_saved_key_or_a_reset(self):
        with Cluster(controllers=1, workers=0) as cluster:
            (controller,) = cluster.controllers
            cluster.drigs("secret", "set", "A", input=VALUE)
            (key,) = key_files(controller)
            saved = shutil.copytree(key.parent, cluster.cwd / "saved")
            cluster.drigs("cluster", "backup", "backup")
            controller.kill()
            shutil.rmtree(controller.data)
            cluster.drigs("cluster", "restore", "backup", "--data-dir", controller.data, "--id", 1, "--peers", f"1={controller.address}")
            controller.start()
            cluster.leader()
            cluster.add_worker()
            self.assertRegex(cluster.error("secret", "set", "B", input=VALUE), f"{key.name}.*reset-key")
            job = cluster.submit("--secret", "A", "--", "true")
            cluster.wait_for_state(job, "FAILED")
            self.assertIn(key.name, cluster.drigs("explain", job).stdout)

            shutil.copytree(saved, key.parent, dirs_exist_ok=True)
            assert_job_gets(cluster, "A", VALUE)

            shutil.rmtree(key.parent)
            self.assertIn("--force", cluster.error("secret", "reset-key"))
            cluster.drigs("secret", "reset-key", "--force")
            self.assertEqual(cluster.json("secret", "list"), [])
            cluster.drigs("secret", "set", "A", input="another")
            assert_job_gets(cluster, "A", "another")

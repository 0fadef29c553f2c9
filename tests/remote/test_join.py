"""Join strings, `drigs login`, and connections through a real HTTP proxy (tinyproxy)."""

import os
import socket
import ssl
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster, ClusterTest
from drigs_testing import DRIGS, ROOT, TIMEOUT, wait_for


class Joining(ClusterTest):
    options = {"tls": True, "workers": 0}

    def join_string(self, *args):
        return self.cluster.json("token", "create", *args)["join"]

    def setUp(self):
        self.home = self.cluster.cwd / self.id().rpartition(".")[2]
        self.home.mkdir()
        self.config = self.home / ".config/drigs/config.yaml"

    def new_user(self, *args, code=0, env=None, input="", program=DRIGS):
        """Runs a command without any DRIGS variables, and returns all that it printed."""
        env = {**self.cluster.base_env, "HOME": str(self.home), **(env or {})}
        done = subprocess.run([program, *args], env=env, cwd=self.home, input=input, text=True, capture_output=True, timeout=TIMEOUT)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    def run_on(self, worker, *command):
        job = self.cluster.submit("--label", f"worker={worker.name}", "--", *command)
        self.cluster.wait_for_state(job, "COMPLETED")
        return self.cluster.drigs("logs", job).stdout

    def test_a_worker_restarts_with_its_line_after_the_token_has_expired(self):
        string = self.join_string("--role", "worker", "--expires", "10s")
        worker = self.cluster.add_worker(join=string, env={"HTTPS_PROXY": "http://127.0.0.1:9", "http_proxy": "http://127.0.0.1:9"})
        wait_for("the token to expire", lambda: "EXPIRED" in self.cluster.drigs("token", "list").stdout)
        worker.kill()
        worker.start()
        self.assertIn("back\n", self.run_on(worker, "echo", "back"))
        late = self.cluster.add_worker(join=string, start=False)
        late.start()
        wait_for("the refusal", lambda: "has expired" in late.log.read_text())
        late.destroy()

    def test_a_string_from_the_environment_or_stdin_reaches_no_log_or_job(self):
        string = self.join_string("--role", "worker")
        env = {"DRIGS_JOIN": string, "DRIGS_LOG": "drigs=debug"}
        from_env, from_stdin = (self.cluster.add_worker(join="-", env=env, start=False) for _ in range(2))
        del from_env.args[1:3]
        (from_stdin.dir / "line").write_text(f"drigs-worker --join - <<<{string}\r\n")
        prefix = from_stdin.prefix
        from_stdin.prefix = [*prefix, "sh", "-c", 'exec "$@" <"$0"', from_stdin.dir / "line"]
        for worker in (from_env, from_stdin):
            worker.start()
            self.cluster.wait_for_worker(worker)
            self.assertNotRegex(self.run_on(worker, "env") + worker.log.read_text(), "drigs1_|drigs_join")
        from_stdin.prefix = prefix
        self.assertNotIn(string[:20], self.new_user("worker", "--help", env=env))

    def test_login_configures_the_cli_and_python_and_keeps_other_settings(self):
        self.config.parent.mkdir(parents=True)
        self.config.write_text("# my note\ncontrollers:\n  - 127.0.0.1:9\ntoken_file: /missing\noutput: json\n")
        string = self.join_string("--user", "ann")
        self.new_user("login", string)
        saved = self.config.read_text()
        self.new_user("login", input=f"{string[:70]}\n{string[70:]}\n")
        self.new_user("login", env={"DRIGS_LOGIN": string})
        self.assertEqual(self.config.read_text(), saved)
        self.assertIn("# my note\n", saved)
        self.assertEqual(self.config.stat().st_mode & 0o777, 0o600)
        script = "import drigs; drigs.Client().submit('true', name='from-python')"
        self.new_user("-c", script, program=sys.executable, env={"PYTHONPATH": str(ROOT / "python")})
        self.assertIn('"name": "from-python"', self.new_user("jobs", "-a", "--user", "ann"))

    def test_unusable_strings_are_explained_and_change_nothing(self):
        user, worker = self.join_string("--user", "bob", "--name", "revoked"), self.join_string("--role", "worker")
        for command, own, other in [(["login"], user, worker), (["worker", "--join"], worker, user)]:
            for string, expected in [(own[:-9], "truncated"), (own[9:], "starts with"), (other, "is for `drigs")]:
                error = self.new_user(*command, string, code=2)
                self.assertIn(expected, error)
                self.assertNotIn(string[-30:], error)
        self.assertIn("`drigs login`", self.new_user("jobs", env={"DRIGS_TOKEN": user}, code=2))
        self.assertIn("`drigs-worker --join`", self.new_user("worker", env={"DRIGS_TOKEN": worker}, code=2))
        self.cluster.drigs("token", "delete", "revoked")
        wait_for("replication", lambda: "revoked" not in self.cluster.drigs("--stale", "token", "list").stdout)
        self.assertIn("ask an admin", self.new_user("login", user, code=5))
        local = ["--user", "bob", "--address", "127.0.0.1:9"]
        self.assertRegex(self.cluster.drigs("token", "create", *local).stderr, "loopback.*--address")
        self.assertRegex(self.new_user("--deadline", "1s", "login", self.join_string(*local), code=4), "loopback.*--address")
        self.assertFalse(self.config.exists())

    def test_a_server_of_another_cluster_gets_no_token(self):
        self.cluster.drigs("cluster", "certificates", "--dir", self.home, "--hosts", "other")
        for ca, expected in [(self.home / "ca.pem", "does not match the fingerprint"), (self.cluster.ca, "invalid peer certificate")]:
            (self.home / "chain.pem").write_text((self.home / "other.pem").read_text() + ca.read_text())
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self.home / "chain.pem", self.home / "other.key")
            with socket.create_server(("10.77.0.9", 0)) as server:
                server.settimeout(TIMEOUT)
                string = self.join_string("--role", "worker", "--address", f"10.77.0.9:{server.getsockname()[1]}")
                worker = self.cluster.add_worker(join=string, start=False)
                worker.start()
                for _ in range(5):
                    with server.accept()[0] as connection, self.assertRaises(OSError):
                        context.wrap_socket(connection, server_side=True)
                self.assertIn(expected, worker.log.read_text())
                worker.destroy()


class Proxy(unittest.TestCase):
    URL = "http://ann:pass-word@10.77.0.9:3128"

    def start_proxy(self, cluster):
        """Starts a proxy that connects only to the names public-1 to public-3, which nothing else can resolve."""
        (cluster.cwd / "hosts").write_text("".join(f"10.77.0.{n} public-{n}\n" for n in (1, 2, 3)))
        (cluster.cwd / "allowed").write_text("^public-[123]$\n")
        settings = ["Port 3128", "Listen 10.77.0.9", "ConnectPort 7070", "BasicAuth ann pass-word", 'Filter "allowed"']
        (cluster.cwd / "proxy.conf").write_text("\n".join([*settings, "FilterDefaultDeny Yes", ""]))
        script = "mount --bind hosts /etc/hosts; exec tinyproxy -d -c proxy.conf"
        proxy = cluster.spawn("unshare", "--mount", "sh", "-ec", script, stdout=subprocess.DEVNULL)

        def is_listening():
            self.assertIsNone(proxy.poll(), "tinyproxy did not start")
            with socket.socket() as probe:
                return probe.connect_ex(("10.77.0.9", 3128)) == 0

        wait_for("the proxy", is_listening)
        return proxy

    def test_sessions_streams_blobs_and_secrets_work_without_a_direct_route(self):
        # The controllers elect a leader before the proxy exists, so Raft ignores these variables.
        with Cluster(workers=0, tls=True, controller_env={"DRIGS_PROXY": self.URL, "HTTPS_PROXY": self.URL}) as cluster:
            proxy = self.start_proxy(cluster)
            names = "public-1:7070,public-2:7070,public-3:7070"
            line = cluster.json("token", "create", "--role", "worker", "--address", names)["join"]
            worker = cluster.add_worker(join=line, env={"DRIGS_PROXY": self.URL}, start=False)
            worker.shell("ip route del default; ip route add 10.77.0.9 via 10.77.1.1")
            worker.start()
            cluster.wait_for_worker(worker)
            line = cluster.json("token", "create", "--user", "ann", "--address", names)["join"]
            cluster.drigs("login", "--proxy", self.URL, line)
            del cluster.env["DRIGS_CONTROLLERS"], cluster.env["DRIGS_TLS_CA"]

            data = os.urandom(5 << 20)
            (cluster.cwd / "project").mkdir()
            (cluster.cwd / "project/in").write_bytes(data)
            cluster.drigs("secret", "set", "OUT", input="out")
            script = 'env; until [ -e go ]; do sleep 0.1; done; cp project/in "$OUT"'
            job = cluster.submit("--files", "project", "--secret", "OUT", "--artifacts", "out", "--", "sh", "-c", script)
            cluster.wait_for_state(job, "RUNNING")
            proxy.kill()
            proxy.wait()
            self.start_proxy(cluster)
            wait_for("exec to work again", lambda: cluster.drigs("exec", job, "--", "true", check=False).returncode == 0)
            cluster.leader().kill()
            # The job can end before the command's exit code is sent.
            cluster.drigs("exec", job, "--", "touch", "go", check=False)
            cluster.wait_for_state(job, "COMPLETED")
            cluster.drigs("cp", f"{job}:out", "out")
            self.assertTrue((cluster.cwd / "out").read_bytes() == data)
            self.assertNotIn("pass-word", cluster.drigs("logs", job).stdout + worker.log.read_text())

    def test_proxy_errors_and_bypass(self):
        with Cluster(controllers=1, workers=0) as cluster:
            self.start_proxy(cluster)
            cluster.drigs("--proxy", self.URL, "-H", "public-1:7070", "status")
            cases = [
                ("http://10.77.0.9:3128", "public-1:7070", "USER:PASSWORD"),
                (self.URL.replace("ann", "bob"), "public-1:7070", "check the proxy user and password"),
                (self.URL, "public-1:7071", "must allow CONNECT"),
                (self.URL.replace("3128", "9"), "public-1:7070", "proxy 10.77.0.9:9: Connection refused"),
                (self.URL.replace("http", "socks5"), "public-1:7070", "invalid proxy URL"),
            ]
            with ThreadPoolExecutor() as pool:
                errors = pool.map(lambda case: cluster.error("--deadline", "4s", "--proxy", case[0], "-H", case[1], "status"), cases)
            for (*_, expected), error in zip(cases, errors, strict=True):
                self.assertIn(expected, error)
                self.assertNotIn("pass-word", error)
            cluster.drigs("status", env={"DRIGS_PROXY": self.URL, "NO_PROXY": "a.test,10.77.0.0/24"})
            cluster.drigs("status", env={"HTTPS_PROXY": self.URL, "http_proxy": self.URL, "ALL_PROXY": self.URL})

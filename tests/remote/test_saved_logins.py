"""Saved logins, `drigs dashboard` and local service URLs while the controllers change."""

import contextlib
import functools
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import unittest
from urllib.parse import urlsplit

from cluster import Cluster, ClusterTest, shell
from drigs_testing import DRIGS, ROOT, TIMEOUT, wait_for
from logins import log_in

sys.path.append(str(ROOT / "tests/dashboard"))
from browser import Browser

PYTHON = ["env", f"PYTHONPATH={ROOT / 'python'}", f"DRIGS_BIN={DRIGS}", sys.executable, "-uc"]


def grow(cluster):
    for _ in range(2):
        controller = cluster.add_controller()
        add = ["cluster", "add", controller.id, controller.address]
        wait_for("the new controller", lambda add=add: cluster.drigs(*add, check=False).returncode == 0)


def destroy(controller):
    """The machine disappears without closing its connections."""
    shell(f"iptables -w -A INPUT -d {controller.host} -j DROP; iptables -w -A INPUT -s {controller.host} -j DROP")
    controller.kill()


def connect(port, uid):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    os.seteuid(uid)
    try:
        connection.connect()
    finally:
        os.seteuid(0)
    return connection


def dashboard(user, **options):
    process = user.spawn(DRIGS, "dashboard", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, **options)
    return process, process.stdout.readline().strip()


class Following(unittest.TestCase):
    def test_every_client_outlives_the_first_controller(self):
        with Cluster(controllers=1, workers=0, tls=True) as cluster:
            self.assertIn("survives no controller failures (1 of 1 voter up)", cluster.drigs("status").stdout)
            commands = {
                "cli": [DRIGS, "jobs", "--me"],
                "slurm": [DRIGS, "slurm", "squeue"],
                "python": [*PYTHON, "import drigs; drigs.Client().workers()"],
            }
            users = {name: log_in(cluster, name) for name in commands}
            cli = users["cli"]
            script = "import drigs; client = drigs.Client(); print(client.workers()); input(); client.workers()"
            notebook = cli.spawn(*PYTHON, script, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            notebook.stdout.readline()
            grow(cluster)
            self.assertIn("survives 1 controller failure (3 of 3", cluster.drigs("status").stdout)

            before = f"# my note\n{cli.config.read_text()}output: wide\n"
            cli.config.write_text(before)
            cli.drigs("-H", "10.77.0.2:7070", "jobs")
            for name in ("DRIGS_CONTROLLERS", "DRIGS_TOKEN", "DRIGS_TLS_CA"):
                cli.drigs("slurm", "squeue", env={name: cluster.env[name]})
            os.chown(cli.config, 65534, -1)
            cli.drigs("jobs")
            os.chown(cli.config, 0, -1)
            self.assertEqual(cli.config.read_text(), before)

            for name, command in commands.items():
                self.assertEqual(users[name].run(*command).stderr, "")
            destroy(cluster.controllers[0])
            cluster.leader()
            for name, command in commands.items():
                users[name].run(*command)
            notebook.communicate("\n", TIMEOUT)
            self.assertEqual(notebook.returncode, 0)
            self.assertIn("survives no more controller failures (2 of 3", cli.drigs("status").stdout)

            def is_dropped():
                os.utime(cli.config, (0, 0))
                cli.drigs("jobs", check=False)
                return "10.77.0.1" not in cli.config.read_text()

            cluster.drigs("cluster", "remove", 1)
            wait_for("the login to drop the controller", is_dropped)
            after = cli.config.read_text()
            # Older versions reject new keys.
            self.assertEqual(*([line.split(":")[0] for line in text.splitlines()] for text in (before, after)))
            self.assertEqual(cli.config.stat().st_mode & 0o777, 0o600)
            cluster.controllers[1].kill()
            self.assertIn("no quorum (1 of 2", cli.drigs("--stale", "status").stdout)

    def test_the_dashboard_outlives_the_first_controller(self):
        with Cluster(controllers=1, tls=True) as cluster:
            ann, page = log_in(cluster, "ann"), Browser()
            cluster.callback(page.close)
            job = ann.submit("--", "sh", "-c", "for i in $(seq 3000); do echo tick $i; sleep 0.2; done")
            page.open(dashboard(ann)[1])
            page.run(f"globalThis.isSamePage = true; location.hash = '#/jobs/{job}'")
            page.sees("tick 3\n")
            grow(cluster)
            wait_for("the dashboard to learn the controllers", lambda: "10.77.0.3" in ann.config.read_text())
            destroy(cluster.controllers[0])
            page.wait("/Leader: controller [23]/.test(document.getElementById('link').innerText)")
            length = "document.querySelector('job-output pre').innerText.length"
            page.wait(f"{length} > {page.run(length)}")
            page.click("main button.danger")
            page.click("dialog button.danger")
            page.wait("globalThis.isSamePage && document.querySelector('h1 .badge').innerText === 'Cancelled'")
            self.assertEqual(page.complaints, [])

    def test_a_local_service_url_outlives_the_first_controller(self):
        with Cluster(controllers=1, tls=True) as cluster:
            ann, token = log_in(cluster, "ann"), cluster.token("ann")
            ann.submit("--service", "app", "--", "python3", "-c", (ROOT / "tests/remote/service_app.py").read_text())
            process = ann.spawn(DRIGS, "services", "app", "--local-port=0", "--no-header", stdout=subprocess.PIPE)
            url = urlsplit(process.stdout.readline().split()[4])
            self.assertEqual((url.scheme, url.hostname, url.path), ("http", "127.0.0.1", "/ann/app/"))
            adding = ann.spawn(DRIGS, "services", "--local-port=0", "--add-token", "--no-header", stdout=subprocess.PIPE)
            adding_port = urlsplit(adding.stdout.readline().split()[4]).port

            def get(path="", token=token, uid=0, port=url.port, headers=()):
                connection = connect(port, uid)
                self.addCleanup(connection.close)
                connection.request("GET", url.path + path, headers=dict(headers) | ({"Authorization": f"Bearer {token}"} if token else {}))
                return connection.getresponse()

            def serving_pid():
                with contextlib.suppress(ConnectionError):
                    return json.load(get()).get("pid")

            pid = wait_for("the service", serving_pid, interval=0.5)
            self.assertEqual(get(token=None).status, 401)
            self.assertIn("another user", json.load(get(uid=65534))["detail"])
            get_with_login = functools.partial(get, token=None, port=adding_port)
            self.assertIn("another user", json.load(get_with_login(uid=65534))["detail"])
            # openai/openai-go#552: a client without a key sends an empty one. Node.js sends `Sec-Fetch-Mode`.
            for header in {}, {"Authorization": "Bearer"}, {"X-API-Key": "unused"}, {"Sec-Fetch-Mode": "cors"}, {"Host": "localhost"}:
                self.assertEqual(json.load(get_with_login(headers=header))["pid"], pid)
            for header in {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}, {"Host": "rebound.example"}:
                self.assertIn("refuses browsers", json.load(get_with_login(headers=header))["detail"])
            self.assertIn("--local-port", ann.error("services", "--add-token"))
            self.assertIn("another --local-port", ann.error("services", "--local-port", url.port))
            self.assertIn("no unfinished job", ann.error("services", "other", "--local-port=0"))
            grow(cluster)
            wait_for("the command to learn the controllers", lambda: "10.77.0.3" in ann.config.read_text())
            streams = [get("quiet"), get_with_login("quiet")]
            self.assertEqual([it.status for it in streams], [200, 200])
            websocket = self.enterContext(socket.create_connection(("127.0.0.1", adding_port), TIMEOUT))
            websocket.sendall(b"GET /ann/app/upgrade HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
            self.assertRegex(websocket.recv(4096), b"(?s)^HTTP/1.1 101 .*\r\n\r\n$")
            websocket.sendall(b"x")
            self.assertEqual(websocket.recv(1), b"x")
            destroy(cluster.controllers[0])
            # An open response fails, and does not wait for the dead machine.
            for stream in streams:
                self.assertRaises((http.client.IncompleteRead, ConnectionError), stream.read)
            self.assertEqual(websocket.recv(1), b"")
            self.assertEqual(wait_for("the service to answer again", serving_pid, interval=0.5), pid)
            wait_for("the other port to answer again", lambda: get_with_login().status == 200, interval=0.5)
            process.send_signal(signal.SIGINT)
            self.assertEqual(process.wait(TIMEOUT), 0)


class Access(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def test_a_login_through_a_tunnel_keeps_its_addresses(self):
        for outer, inner in [(443, 7070), (80, 8000)]:
            shell(f"iptables -w -t nat -A OUTPUT -p tcp -d 10.77.0.9 --dport {outer} -j DNAT --to 10.77.0.1:{inner}")
        user = log_in(self.cluster, "far", "--address", "10.77.0.9:443")
        self.assertRegex(user.error("dashboard"), "is a tunnel.*--url")
        user = log_in(self.cluster, "far", "--address", "10.77.0.9:443", "--url", "http://10.77.0.9")
        os.utime(user.config, (0, 0))
        user.drigs("jobs")
        self.assertIn('controllers: "10.77.0.9:443"\n# url: "http://10.77.0.9"\n', user.config.read_text())
        self.assertIn("#key=", dashboard(user)[1])

    def test_the_dashboard_needs_its_key_origin_and_user(self):
        ann = log_in(self.cluster, "ann")
        browser, opened = ann.cwd / "browser", ann.cwd / "opened"
        browser.write_text('#!/bin/sh\nprintf %s "$1" >opened\n')
        browser.chmod(0o755)
        process, url = dashboard(ann, env={"BROWSER": str(browser)})
        wait_for("the browser", lambda: opened.exists() and opened.read_text() == url)
        port, key = urlsplit(url).port, {"drigs-dashboard-key": url.partition("#key=")[2]}

        def ask(headers, uid=0, method="GET", path="/v1/jobs"):
            connection = connect(port, uid)
            self.addCleanup(connection.close)
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            return f"{response.status} {response.read().decode()}"

        self.assertEqual(ask(key), "200 []")
        self.assertRegex(ask(key, uid=65534), "403 .*another user")
        for headers in ({}, {"drigs-dashboard-key": "0" * 32}):
            self.assertRegex(ask(headers), "403 .*key is missing")
        for headers in ({"Host": f"site.example:{port}"}, {"Origin": "http://127.0.0.1:1"}, {"Origin": "null"}):
            self.assertRegex(ask(key | headers), "403 .*other sites")
        self.assertRegex(ask(key, method="POST", path="/v1/services/ann/app/session"), "403 .*port-forward")
        self.assertIn("another --port", ann.error("dashboard", "--port", port))
        self.cluster.drigs("user", "delete", "ann", "--yes")
        self.assertRegex(ask(key), "403 .*revoked")
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(TIMEOUT), 0)

    def test_the_sign_in_page_accepts_a_login_line(self):
        page = Browser()
        self.addCleanup(page.close)
        line = self.cluster.drigs("user", "create", "bob").stdout.strip()
        worker = "drigs-worker --join - <<<" + self.cluster.json("token", "create", "--role", "worker")["join"]
        page.call("Page.navigate", url=self.cluster.controllers[0].url)
        for text, expected in [(line[:-9], "truncated"), (worker, "joins a machine"), (f"{line[:70]} {line[70:]}", "No waiting jobs")]:
            page.wait("document.activeElement?.type === 'password'")
            page.type(text)
            page.press("Enter")
            page.sees(expected)
        self.assertEqual(page.complaints, [])

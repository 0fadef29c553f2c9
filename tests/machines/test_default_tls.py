"""No credential, and no part of a job, crosses the network of a hand-started cluster in plain text without `--tls off`."""

import shutil

from drigs_testing import ROOT, wait_for
from drigs_testing.by_hand import Daemon, HandStarted
from drigs_testing.machines import MachinesTest
from drigs_testing.paths import TOOLS

PYTHON = "import sys; sys.path[:0] = ['/var/tmp']; import drigs; print(len(drigs.Client().workers()))"


class DefaultTls(MachinesTest):
    def test_a_capture_has_no_marked_value_and_every_client_has_a_way_in(self):
        cluster = HandStarted(self.network)
        cluster.capture()
        admin, first = cluster.admin, cluster.controllers[0].machine
        ann, bob = admin.add_user("ann"), self.network.add("bob")
        token = admin.token("bob")
        bob.env |= {"DRIGS_CONTROLLERS": cluster.addresses, "DRIGS_TOKEN": token}
        marks = cluster.run_marked_job(ann) + cluster.run_marked_job(bob)

        # A worker with a join string on its command line, which then restarts with neither that nor a CA.
        string, spot = admin.json("token", "create", "--role", "worker")["join"], self.network.add("spot")
        worker = Daemon(spot, "worker", "--gpus", "none", "--data-dir", "/var/lib/by-hand")
        worker.start("--join", string)
        cluster.wait_for_worker("spot")
        self.assertRegex(spot.shell("ps -eww -o args"), r"worker .*--join \*+\n")
        worker.stop()
        worker.start("--join", cluster.addresses)
        wait_for("the second session", lambda: spot.log.read_text().count("joined the cluster") == 2)

        (bob.disk / "tmp/ca.pem").write_text(bob.drigs("cluster", "ca").stdout)
        curl = ["curl", "-fsS", "-H", f"Authorization: Bearer {token}"]
        for name in (first.host, "c1"):
            route = ["--cacert", "/var/tmp/ca.pem", "--resolve", f"c1:8000:{first.host}"]
            self.assertIn('"spot"', bob.run(*curl, *route, f"https://{name}:8000/v1/workers").stdout)
        self.assertIn('"spot"', first.run(*curl, "http://127.0.0.1:8000/v1/workers").stdout)
        self.assertEqual(bob.http_status(f"http://{first.host}:8000/v1/health"), 0)
        first.drigs("--token", cluster.secret, "workers")

        published = [TOOLS / "bin/drigs", "workers", "--url", f"https://{first.host}:8000"]
        env = {"SSL_CERT_FILE": "/var/tmp/ca.pem", "DRIGS_API_KEY": token, "COLUMNS": "200"}
        self.assertIn("spot", bob.run(*published, root=True, env=env).stdout)
        for machine in (ann, bob):
            shutil.copytree(ROOT / "python/drigs", machine.disk / "tmp/drigs")
        self.assertEqual(ann.run("python3", "-c", PYTHON).stdout, "2\n")
        env = {"DRIGS_URL": f"https://{first.host}:8000", "DRIGS_TLS_CA": "/var/tmp/ca.pem"}
        self.assertEqual(bob.run("python3", "-c", PYTHON, env=env).stdout, "2\n")
        self.assertIn("write https://", bob.run("python3", "-c", PYTHON, env={"DRIGS_URL": f"{first.host}:8000"}, check=False).stderr)

        wrong, unpinned = "another secret of this length", token.rpartition("-")[0]
        self.assertIn("does not follow from this cluster secret", bob.error("--deadline", "3s", "status", token=wrong))
        self.assertIn("ask an admin for a new one", bob.error("status", token=unpinned))

        # The new certificate of a restarted controller needs no new login.
        for daemon in cluster.controllers:
            daemon.stop()
            daemon.start()
        marks += cluster.run_marked_job(ann)
        self.assertEqual(cluster.captured(*marks, cluster.secret, wrong, "drigs_", "Bearer", "application/grpc"), [])

    def test_plain_text_is_a_choice_of_every_side(self):
        cluster = HandStarted(self.network)
        admin = cluster.admin
        for daemon in cluster.daemons:
            daemon.stop()
            daemon.start("--tls", "off")
        cluster.capture()
        wait_for("the refusal", lambda: "does not use TLS" in admin.error("--deadline", "2s", "status"))

        admin.env["DRIGS_TLS"] = "off"
        ann, line = self.network.add("ann"), admin.drigs("user", "create", "ann").stdout
        self.assertIn("pass --tls off", ann.error("login", line.split()[-1]))
        ann.run("sh", "-c", line)
        marks = cluster.run_marked_job(ann)
        self.assertIn(marks[0], cluster.captured(*marks), "the capture would miss a leak")

        for daemon in (cluster.controllers[0], cluster.worker):
            daemon.stop()
            listing = "cd /var/lib/by-hand; find . -maxdepth 1 -type f -printf '%p %s %T@\\n' | sort"
            before = daemon.machine.shell(listing)
            self.assertRegex(daemon.refusal(), "without TLS.*--tls on.*--tls off")
            self.assertEqual(daemon.machine.shell(listing), before)

    def test_a_short_secret_and_a_visible_credential_are_refused(self):
        machine = self.network.add("a")
        short = Daemon(machine, "controller", "--token", "s3cret", "--data-dir", "/var/lib/by-hand")
        for flag in ("--listen=0.0.0.0:7070", "--http=0.0.0.0:8000", "--gateway=0.0.0.0:61000"):
            self.assertIn("at least 20 characters", short.refusal(flag))
        wrapped = machine.run("timeout", 60, "drigs", *short.args, root=True, check=False).stderr
        self.assertRegex(wrapped, "command line of `timeout`.*--token-file")
        self.assertFalse((machine.disk / "lib/by-hand").exists())

        short.start()
        wait_for("the controller", lambda: machine.query("--token", "s3cret", "status"))
        self.assertNotIn("s3cret", machine.shell("ps -eww -o args") + machine.log.read_text() + wrapped)
        created = machine.drigs("--token", "s3cret", "token", "create", "--role", "worker")
        self.assertNotRegex(created.stderr, "drigs1?_")
        shown = machine.on_terminal("--token", "s3cret", "token", "create", "--role", "worker")
        self.assertRegex(shown, r"\ndrigs-worker --join - <<<drigs1_\S+\n")

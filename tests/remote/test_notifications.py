"""Notifications reach a real mail server (aiosmtpd) and an HTTP receiver."""

import email
import email.policy
import http.server
import importlib
import json
import socket
import subprocess
import sys
import tempfile
import threading
import urllib.error
import urllib.request
from pathlib import Path

from cluster import SLOW_RAFT, Cluster, ClusterTest
from drigs_testing import ROOT, TIMEOUT, TOOLS, wait_for

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")

# An address of the cluster's private network namespace.
HOST = "10.77.0.9"
MAIL = ["--all-users", "--from", "drigs@example.org", "--domains", "example.org"]


class Webhook(http.server.ThreadingHTTPServer):
    """Records the JSON of each request. Answers with `status`, but only while `answering` is set."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.server.received.append({**body, "key": self.headers["Idempotency-Key"], "path": self.path})
            self.server.answering.wait(TIMEOUT)
            self.send_response(self.server.status)
            self.send_header("Location", "/redirected")
            self.send_header("Retry-After", self.server.retry_after)
            self.send_header("Content-Length", str(len(self.server.body)))
            self.end_headers()
            if self.server.body:
                self.wfile.write(self.server.body)

        def log_message(self, *_):
            pass

    def __init__(self):
        super().__init__((HOST, 0), self.Handler)
        self.url = f"http://{HOST}:{self.server_port}/hook-s3cret"
        self.received, self.status, self.answering = [], 200, threading.Event()
        self.retry_after, self.body = "0", b""
        self.answering.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_bind(self):
        """Binds without the base class's reverse lookup of the address."""
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]

    def close(self):
        self.answering.set()
        self.shutdown()
        self.server_close()

    def wait(self, event, job=None, count=1):
        def found():
            bodies = [it for it in self.received if it["event"] == event and str(it.get("job", {}).get("id")) == str(job)]
            return len(bodies) >= count and bodies

        return wait_for(f"{event} at the webhook", found)


class Notifications(ClusterTest):
    @classmethod
    def setUpClass(cls):
        authority = tempfile.TemporaryDirectory()
        cls.addClassCleanup(authority.cleanup)
        cls.tls = Path(authority.name) / "tls"
        cls.cluster = Cluster(controller_env={**SLOW_RAFT, "SSL_CERT_FILE": str(cls.tls / "ca.pem")})
        cls.addClassCleanup(cls.cluster.close)
        cls.cluster.drigs("cluster", "certificates", "--dir", cls.tls, "--hosts", HOST)
        cls.ann = cls.cluster.token("ann")

    def setUp(self):
        self.inbox = self.cluster.dir / f"{self.id()}.mail"
        self.inbox.touch()

    def destination(self, name, url, *flags):
        self.cluster.drigs("notify", "set", name, *flags, input=url + "\n")
        self.addCleanup(self.cluster.drigs, "notify", "delete", name)

    def webhook(self, name, *flags):
        receiver = Webhook()
        self.addCleanup(receiver.close)
        self.destination(name, receiver.url, *flags)
        return receiver

    def start_mail_server(self, port, *tls):
        command = [TOOLS / "bin/python3", Path(__file__).with_name("smtp_server.py"), port, self.inbox, *tls]
        server = self.cluster.spawn(*command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.assertEqual(server.stdout.readline(), "ready\n", "aiosmtpd is missing; run .ci/tools")

    def mails(self, count):
        """Waits for `count` different mails, and returns each with the server's record of it."""

        def received():
            records = [json.loads(line) for line in self.inbox.read_text().splitlines(keepends=True) if line.endswith("\n")]
            parsed = [(email.message_from_string(it["data"], policy=email.policy.default), it) for it in records]
            different = {mail["Message-ID"]: (mail, record) for mail, record in parsed}
            return len(different) >= count and list(different.values())

        return wait_for(f"{count} mails", received)

    def status(self, name):
        return next(it["status"] for it in self.cluster.json("notify", "list") if it["name"] == name)

    def wait_for_status(self, name, **expected):
        wait_for(f"{name} to have {expected}", lambda: expected.items() <= self.status(name).items())

    def submit(self, *args):
        return self.cluster.submit(*args, token=self.ann)

    def test_a_snapshot_that_does_not_fit_is_told_to_its_owner_only(self):
        own, shared = self.webhook("own", "--users", "dora"), self.webhook("shared", "--all-users")
        self.cluster.drigs("storage", "settings", "--user", "dora", "--quota", "1M")
        script = "head -c 2M /dev/urandom >$DRIGS_CHECKPOINT_DIR/last.ckpt; sleep 1000"
        job = self.cluster.submit("--checkpoint-sync", "--", "sh", "-c", script, token=self.cluster.token("dora"))
        self.addCleanup(self.cluster.drigs, "cancel", job)
        self.assertIn("has no room for its snapshot", own.wait("snapshot_not_stored", job)[0]["text"])
        self.assertEqual((shared.received, self.status("shared")["backlog"]), ([], 0))

    def test_a_new_leader_delivers_what_the_killed_one_had_not(self):
        chat = self.webhook("chat", "--all-users")
        chat.answering.clear()
        self.destination("mail", f"smtp://{HOST}:2501", *MAIL)
        job = self.submit("-J", "train", "--notify", "start,end", "--", "sleep", "1000")
        chat.wait("job_started", job)
        wait_for("the refused connection", lambda: self.status("mail")["last_error"])

        leader = self.cluster.leader()
        leader.kill()
        self.addCleanup(leader.start)
        chat.answering.set()
        self.start_mail_server(2501)
        first, again, *_ = chat.wait("job_started", job, count=2)
        self.assertEqual(first, again)
        self.assertEqual(first["key"], first["id"])
        self.cluster.drigs("cancel", job)

        self.assertEqual(chat.wait("job_finished", job)[0]["state"], "CANCELLED")
        mails = [(mail["Subject"], record["to"]) for mail, record in self.mails(2)]
        subjects = [f"[DRIGS] Job {job} (train) of ann {it}" for it in ("started", "was cancelled")]
        self.assertEqual(mails, [(it, ["ann@example.org"]) for it in subjects])
        for name in ("chat", "mail"):
            self.wait_for_status(name, backlog=0, delivered=2, dropped=0)

    def test_a_job_name_injects_neither_headers_nor_markup(self):
        chat = self.webhook("chat", "--all-users")
        self.start_mail_server(2502)
        self.destination("mail", f"smtp://{HOST}:2502", *MAIL)
        self.assertIn("line break", self.cluster.error("submit", "-J", "x\r\nBcc: eve@example.org", "--notify", "end", "--", "true"))
        name = "<!channel> <https://example.org|x> @here `é`\u2028Bcc: eve@example.org =?utf-8?q?=0D=0AX-Eve:_1?="
        job = self.submit("-J", name, "--notify", "end", "--", "true")

        body = chat.wait("job_finished", job)[0]
        self.assertEqual(body["job"]["name"], name)
        for markup in ("<", ">", "@here", "https://", "example.org", "\n", "\r", "\u2028"):
            self.assertNotIn(markup, body["text"])
        self.assertEqual(body["text"].count("`"), 4)
        [(mail, record)] = self.mails(1)
        self.assertEqual(record["to"], ["ann@example.org"])
        headers = {"From", "To", "Subject", "Date", "Message-ID", "Auto-Submitted", "Content-Type", "Content-Transfer-Encoding"}
        self.assertEqual(set(mail.keys()), headers | {"MIME-Version"})
        self.assertEqual(len(mail["Subject"].splitlines()), 1)
        self.assertIn("<!channel>", mail["Subject"])

    def test_hanging_and_failing_receivers_delay_nothing_else(self):
        hanging, moved, working = (self.webhook(name, "--all-users") for name in ("hanging", "moved", "working"))
        hanging.answering.clear()
        moved.status = 307
        silent = socket.create_server((HOST, 2503))
        self.addCleanup(silent.close)
        self.destination("mail", f"smtp://{HOST}:2503", *MAIL)
        jobs = [self.submit("--notify", "end", "--", "true") for _ in range(5)]
        for job in jobs:
            working.wait("job_finished", job)
        self.wait_for_status("working", backlog=0, delivered=5)
        self.wait_for_status("moved", backlog=5, last_error="the webhook answered 307 Temporary Redirect")
        self.assertEqual({it["path"] for it in moved.received}, {"/hook-s3cret"})
        self.assertEqual((self.status("hanging")["backlog"], self.status("mail")["backlog"]), (5, 5))
        self.assertIn("no answer within", self.cluster.error("notify", "test", "hanging"))
        self.assertIn("no answer within", self.cluster.error("notify", "test", "mail", "--to", "ann@example.org"))

        self.cluster.drigs("notify", "set", "moved", "--all-users", input=working.url)
        self.wait_for_status("moved", backlog=0, delivered=5, last_error=None)

    def test_a_refused_mailbox_does_not_delay_other_mail(self):
        self.start_mail_server(2504)
        self.destination("mail", f"smtp://{HOST}:2504", *MAIL)
        targets = [word for name in ("busy", "unknown", "zoe") for word in ("--notify-to", f"{name}@example.org")]
        self.submit("--notify", "end", *targets, "--", "true")
        self.assertEqual(self.mails(1)[0][1]["to"], ["zoe@example.org"])
        self.wait_for_status("mail", backlog=1, delivered=1, dropped=1)

    def test_slow_and_rate_limited_receivers_get_each_message_once(self):
        limit = Path(f"{self.inbox}.limit")
        limit.touch()
        self.start_mail_server(2510)
        self.destination("mail", f"smtp://{HOST}:2510", *MAIL)
        chat = self.webhook("chat", "--all-users", "--format", "discord")
        chat.status, chat.retry_after, chat.body = 429, "3600", b"too many\nrequests for /hook-s3cret"
        job = self.submit("-J", "train", "--notify", "end", "--notify-to", "slow@example.org", "--notify-to", "chat", "--", "true")
        self.wait_for_status("chat", backlog=1, last_error="the webhook answered 429 Too Many Requests: too many requests for /…")
        wait_for("the refused sender", lambda: "5.4.5" in (self.status("mail")["last_error"] or ""))
        limit.unlink()
        self.wait_for_status("mail", backlog=0, delivered=1, dropped=0)
        self.assertEqual(len(self.inbox.read_text().splitlines()), 1)
        self.assertNotIn("127.0.0.1", self.mails(1)[0][1]["hello"])
        self.assertEqual([it["content"] for it in chat.received], [f"Job {job} (`train`) of `ann` completed"])

    def test_arrays_and_time_limits_from_python(self):
        chat = self.webhook("chat", "--users", "ann")
        client = drigs.Client(self.cluster.leader().url, self.ann)
        array = client.submit(["sh", "-c", "exit $((DRIGS_TASK_ID == 3))"], notify="all", notify_to="chat", extra={"array": "0-19"})
        slow = client.submit(["sleep", "1000"], time_limit="20s", notify=["time-limit", "fail"])
        self.assertEqual(chat.wait("job_finished", slow)[0]["first_failure"]["reason"], "TIMEOUT")
        body = chat.wait("job_finished", array)[0]

        def events(job):
            return list({it["id"]: it["event"] for it in chat.received if str(it["job"]["id"]) == job}.values())

        self.assertEqual((events(array), events(slow)), (["job_started", "job_finished"], ["time_limit_near", "job_finished"]))
        self.assertEqual((body["state"], body["completed"], body["first_failure"]["task"]), ("FAILED", 19, 3))

    def test_slurm_scripts_send_mail_or_warn(self):
        (self.cluster.cwd / "job.sh").write_text("#!/bin/sh\n#SBATCH --mail-type=FAIL --mail-user=a.b@example.org\nexit 3\n")
        self.assertIn("notifications will be missing", self.cluster.drigs("submit", "--hold", "job.sh", token=self.ann).stderr)
        self.assertIn("no destination accepts", self.cluster.error("submit", "--notify", "end", "--", "true", token=self.ann))
        self.start_mail_server(2505)
        self.destination("mail", f"smtp://{HOST}:2505", *MAIL)
        self.assertIn("cannot notify", self.cluster.error("submit", "--notify", "end", "--notify-to", "eve@example.com", "--", "true"))
        job = self.submit("job.sh")
        [(mail, record)] = self.mails(1)
        self.assertEqual(record["to"], ["a.b@example.org"])
        self.assertIn("EXIT (exit code 3)", mail.get_content())
        self.assertIn("fail to a.b@example.org", self.cluster.drigs("inspect", job).stdout)

    def test_admins_are_alerted_to_a_lost_worker(self):
        ops = self.webhook("ops", "--alerts")
        self.start_mail_server(2506)
        self.destination("mail", f"smtp://{HOST}:2506", "--alerts", "--from", "drigs@example.org", "--admins", "root@example.com")
        worker = self.cluster.add_worker()
        worker.destroy()
        self.assertEqual(ops.wait("worker_lost")[0]["worker"], worker.name)
        [(mail, record)] = self.mails(1)
        self.assertEqual((mail["Subject"], record["to"]), (f"[DRIGS] Worker {worker.name} is unreachable", ["root@example.com"]))

    def test_mail_with_tls_and_a_password(self):
        urls = {"starttls": f"smtp://drigs:pa%2Fss-s3cret@{HOST}:2507?tls=required", "smtps": f"smtps://drigs:pa%2Fss-s3cret@{HOST}:2508"}
        for port, (mode, url) in enumerate(urls.items(), 2507):
            self.start_mail_server(port, mode, self.tls / f"{HOST}.pem", self.tls / f"{HOST}.key")
            self.destination(mode, url, *MAIL)
            self.cluster.drigs("notify", "test", mode, "--to", "root@example.org")
        self.assertEqual([record["login"] for _, record in self.mails(2)], [True, True])
        self.destination("wrong", urls["starttls"].replace("pa%2F", ""), *MAIL)
        self.assertIn("535", self.cluster.error("notify", "test", "wrong", "--to", "root@example.org"))

    def test_urls_stay_confidential(self):
        chat = self.webhook("chat", "--all-users")
        self.destination("dead", f"http://{HOST}:1/hook-s3cret", "--all-users")
        self.cluster.drigs("notify", "test", "chat")
        chat.wait("test")
        self.submit("--notify", "end", "--", "true")
        wait_for("the refused connection", lambda: self.status("dead")["last_error"])
        for command in (["list"], ["test", "chat"], ["delete", "chat"], ["set", "mine", "--users", "ann"]):
            self.assertIn("role admin is required", self.cluster.error("notify", *command, token=self.ann, input=chat.url))
        shown = [
            self.cluster.error("notify", "test", "dead"),
            self.cluster.error("notify", "test", chat.url),
            self.cluster.error("notify", "set", "x", "--alerts", chat.url),
            self.cluster.error("submit", "--notify", "end", "--notify-to", chat.url, "--", "true"),
            self.cluster.drigs("notify", "list").stdout,
            self.cluster.drigs("notify", "list", "-o", "json").stdout,
            self.cluster.drigs("events", "-o", "json").stdout,
        ]
        self.assertNotIn("s3cret", "".join(shown))
        for controller in self.cluster.controllers:
            stored = b"".join(file.read_bytes() for file in [controller.log, *controller.data.glob("*.db*")])
            self.assertFalse(b"s3cret" in stored, f"{controller.name} has stored or logged a URL")
        leader_data = b"".join(file.read_bytes() for file in self.cluster.leader().data.glob("*.db*"))
        self.assertTrue(f"http://{HOST}:1".encode() in leader_data, "the searched files do not hold the destinations")

        self.cluster.drigs("secret", "reset-key", "--force")
        self.assertIn("drigs notify set chat", self.cluster.error("notify", "test", "chat"))

    def test_invalid_destinations_change_nothing(self):
        for url, flags, problem in [
            ("", ["--alerts"], "expected one URL"),
            (f"http://{HOST}/a\nhttp://{HOST}/b", ["--alerts"], "expected one URL"),
            (f"http://{HOST}/" + "x" * 2048, ["--alerts"], "limit of 2048"),
            (f"ftp://{HOST}/", ["--alerts"], "must start with"),
            (f"http://{HOST}/", [], "would receive nothing"),
            (f"http://{HOST}/", MAIL, "leave out --from"),
            (f"smtp://{HOST}", ["--all-users"], "add --from"),
            (f"smtp://{HOST}", MAIL[:3], "--domains"),
            (f"smtp://{HOST}", [*MAIL, "--alerts"], "--admins"),
            (f"smtp://drigs:s3cret@{HOST}", MAIL, "unencrypted"),
            (f"smtp://drigs:s3cret@{HOST}?tls=opportunistic", MAIL, "tls=required"),
        ]:
            self.assertIn(problem, self.cluster.error("notify", "set", "x", *flags, input=url))
        self.assertIn("no destination `x`", self.cluster.error("notify", "delete", "x"))
        self.assertEqual(self.cluster.json("notify", "list"), [])

    def test_the_http_api_manages_destinations(self):
        def call(method, path, body=None):
            headers = {"Authorization": f"Bearer {self.cluster.secret}", "Content-Type": "application/json"}
            url = f"{self.cluster.leader().url}/v1/destinations{path}"
            request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
                return json.loads(response.read() or "null")

        receiver = Webhook()
        self.addCleanup(receiver.close)
        call("PUT", "/ops", {"url": receiver.url, "alerts": True})
        call("POST", "/ops/test")
        receiver.wait("test")
        [listed] = call("GET", "")["destinations"]
        self.assertEqual((listed["server"], listed["settings"]["alerts"]), (receiver.url.removesuffix("/hook-s3cret"), True))
        call("DELETE", "/ops")
        with self.assertRaises(urllib.error.HTTPError) as raised:
            call("POST", "/ops/test")
        with raised.exception:
            self.assertEqual(raised.exception.code, 404)

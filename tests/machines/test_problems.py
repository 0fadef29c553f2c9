"""One list of problems reaches `status`, `doctor`, the HTTP API, the metrics and the alerts."""

import json

from drigs_testing import wait_for
from drigs_testing.machines import DIR, MachinesTest

WEBHOOK = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/var/tmp/alerts", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(204)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", 9000), Handler).serve_forever()
"""


class Problems(MachinesTest):
    def test_each_problem_is_shown_everywhere_until_it_is_repaired(self):
        (a,) = self.lab("a", "--backup-every=10s", "--certificate-lifetime=10m")
        self.network.add("b").start("join", self.line)
        b = self.network.machines[-1]
        a.run("sh", "-c", '/usr/bin/python3 -c "$0" >/dev/null 2>&1 &', WEBHOOK)
        a.drigs("notify", "set", "ops", "--alerts", input="http://127.0.0.1:9000/")
        wait_for("no problems", lambda: a.query("status").get("problems") == [], interval=1)

        a.shell(f"mkdir -p {DIR}/backups; mount -t tmpfs -o size=1m disk {DIR}/backups")
        a.wait_for_status("a: backup failed: .* make that a link to a larger disk")
        problem = a.wait_for_problem("backup", "a")
        for command in (["status"], ["doctor"], ["cluster", "machines"]):
            self.assertIn("a: backup failed", a.drigs(*command, check=False).stdout)
        self.assertNotIn("problems", a.drigs("status", "-o", "csv").stdout, "a new column would shift the released ones")
        curl = "curl -sSk https://10.78.0.1:8000"
        self.assertIn('drigs_problems{kind="backup"} 1', a.shell(f"{curl}/metrics"))
        status = json.loads(a.shell(f'{curl}/v1/status -H "Authorization: Bearer {a.token("ann", "viewer")}"'))
        self.assertIn(problem["remedy"], [it["remedy"] for it in status["problems"]])

        # A directory cannot be replaced by a file.
        b.shell(f"cd {DIR}/controller-config; rm controller.pem; mkdir controller.pem")
        self.assertIn("cannot renew the certificate, which expires at", a.wait_for_problem("certificate", "b")["cause"])
        b.shell(f"rmdir {DIR}/controller-config/controller.pem")
        for _ in range(2):
            pid = wait_for("the worker", lambda: b.shell("pgrep -of '/drigs worker$' || true").strip())
            b.shell(f"kill -KILL {pid}")
            wait_for("another worker", lambda old=pid: b.shell("pgrep -of '/drigs worker$' || true").strip() not in ("", old))
        self.assertIn("the worker keeps exiting", a.wait_for_problem("crash", "b")["cause"])
        b.cut_power()
        self.assertIn("no healthy spare can replace", a.wait_for_problem("offline", "b")["cause"])

        def alerts(kind):
            path = a.disk / "tmp/alerts"
            bodies = map(json.loads, path.read_text().splitlines()) if path.exists() else []
            return [it for it in bodies if it["event"] == "problem" and it["problem"]["kind"] == kind]

        (alert,) = wait_for("an alert", lambda: alerts("backup"), interval=1)
        self.assertRegex(alert["text"], "Machine `a` has a problem\nCause: `backup failed")

        # The state remembers b, which has never reported to this process. The reboot also repairs the backups.
        a.cut_power()
        a.power_on()
        a.wait_for_problem("offline", "b")
        self.assertEqual(a.machines()["b"]["role"], "copy")
        wait_for("the end of its wait for b", lambda: "asks the others" not in a.drigs("status").stdout, interval=1)
        # The worker starts only after that wait, which is longer than its lease.
        wait_for("the worker of a", lambda: any(it["name"] == "a" and not it["reason"] for it in a.json("workers")), interval=1)
        self.assertEqual([it["kind"] for it in a.json("status")["problems"]], ["offline"])

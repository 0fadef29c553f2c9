"""Machines that are destroyed, lose power, leave or cannot be reached."""

import time

from drigs_testing import wait_for
from drigs_testing.machines import DIR, MachinesTest


class Failures(MachinesTest):
    def test_five_machines_lose_power_and_then_two_voters_under_load(self):
        a, b, c, d, e = machines = self.lab("abcde", "--replace-after=40s")
        laptop = self.network.add("laptop")
        laptop.run("sh", "-c", a.drigs("user", "create", "pat", "--role=admin").stdout)
        job = laptop.store_data()
        load = "for n in $(seq 300); do [ ! -e stop ] || break; drigs submit -- sleep 3 >>acknowledged; sleep 3; done"
        laptop.run("sh", "-c", f"({load}; touch stopped) >/dev/null 2>&1 &")
        home = laptop.disk / "lib/home/pat"
        wait_for("some load", lambda: (home / "acknowledged").exists() and (home / "acknowledged").read_text())
        for machine in machines:
            machine.cut_power()
        for machine in reversed(machines):
            machine.power_on()
        laptop.wait_for_roles(a="voter", b="voter", c="voter", d="spare", e="spare")
        a.destroy()
        laptop.wait_for_roles(b="voter", c="voter", d="voter")
        b.destroy()
        laptop.wait_for_roles(c="voter", d="voter", e="voter")
        (home / "stop").touch()
        wait_for("the load to stop", (home / "stopped").exists)
        jobs = [line.split()[-1] for line in (home / "acknowledged").read_text().splitlines()]
        self.assertGreater(len(set(jobs)), 5)
        laptop.drigs("wait", *jobs, timeout=1800)

        # Only the promoted machines remain, so they must have received the data and the key.
        laptop.drigs("worker", "drain", "c")
        c.destroy()
        laptop.wait_for_roles(d="voter", e="voter")
        laptop.check_data(job)

    def test_machines_leave_until_the_copy_takes_over(self):
        a, b, c = self.lab("abc")
        job = a.store_data()
        running = a.submit("--empty-dir", "--nodes", 3, "--", "sleep", 600)
        a.wait_for_state(running, "RUNNING")
        self.assertIn("jobs run on this machine", c.error("leave", root=True))
        a.drigs("cancel", running)
        wait_for("the job to end", lambda: not [it for machine in (a, b, c) for it in machine.dir.glob("worker/attempts/*.*.*")])
        c.drigs("leave", root=True)
        self.assertEqual([it.name for it in c.dir.glob("*/*")], ["worker"])
        self.assertEqual(list(wait_for("a leader", a.machines)), ["a", "b"])

        def voter_and_copy():
            roles = {it["role"]: name for name, it in a.machines().items() if it["controller_ready"]}
            return "copy" in roles and ((a, b) if roles["voter"] == "a" else (b, a))

        voter, copy = wait_for("one voter and a copy", voter_and_copy, interval=1)
        voter.drigs("leave", root=True)
        copy.check_data(job)
        c.start("join", copy.invite())
        c.wait_for_roles(**{copy.name: "voter"}, c="copy")

    def test_a_reinstalled_voter_returns_and_an_unreachable_spare_is_passed_over(self):
        a, b = self.lab("ab")
        blocked, d = self.network.add("c"), self.network.add("d")
        blocked.shell("iptables -w -A INPUT -i eth0 -p tcp --syn -j DROP")
        blocked.start("join", self.line)
        wait_for("the reason", lambda: "can reach that port" in a.drigs("cluster", "machines").stdout, interval=1)
        d.start("join", self.line)
        a.wait_for_roles(a="voter", b="voter", c="spare", d="voter")
        blocked.destroy()
        old = a.machines()["b"]["controller"]
        b.destroy()
        wait_for("the worker to be unreachable", lambda: a.drigs("worker", "delete", "b", "--yes", check=False).returncode == 0, interval=2)
        self.network.add("b", number=2).start("join", self.line)
        a.wait_for_roles(a="voter", b="voter", d="voter")
        self.assertGreater(a.machines()["b"]["controller"], old)

    def test_certificates_are_renewed_ten_times_and_after_their_expiry(self):
        a, b, c = self.lab("abc", "--certificate-lifetime=2m", "--replace-after=1h")
        c.drigs("worker", "drain", "c")
        job = a.submit("--", "sleep", 3600)
        c.cut_power()
        path, seen = "controller-config/controller.pem", set()

        def renewed():
            a.drigs("status")
            seen.add(a.shell("openssl s_client -connect 127.0.0.1:8000 | openssl x509 -noout -enddate"))
            return len(seen) > 10

        started = time.monotonic()
        wait_for("ten renewals", renewed, timeout=1200, interval=10)
        self.assertGreater(time.monotonic() - started, 120)
        self.assertEqual(a.json("inspect", f"{job}.0")["attempt"], 1)
        self.assertEqual(a.state(job), "RUNNING")
        c.boot()
        self.assertIn("will expire", c.shell(f"openssl x509 -checkend 0 -in {DIR}/{path} || true"))
        c.start("join", until="starting")
        b.wait_for_roles(a="voter", b="voter", c="voter")

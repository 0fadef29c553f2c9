"""The line that `init`, `cluster invite` and `user create` print for a machine without DRIGS."""

import hashlib
import platform
import re
import shlex
import subprocess

from drigs_testing import TIMEOUT, wait_for
from drigs_testing.bare_machine import BareMachine
from drigs_testing.machines import RESOURCES, MachinesTest
from drigs_testing.paths import DRIGS

OWN = "/var/lib/home/pat/.local/bin/drigs"


def printed_line(text):
    (line,) = re.findall(r"^echo drigs1_.*", text, re.M)
    return line


class InstallLine(MachinesTest):
    def test_machines_without_drigs_join_and_log_in(self):
        a, b, laptop = self.network.add("a"), self.network.add("b", kind=BareMachine), self.network.add("laptop", kind=BareMachine)
        # The line depends on neither the HTTP port nor the shell's proxy.
        a.init("--port=7171", "--http-port=8123")
        laptop.env |= dict.fromkeys(["http_proxy", "ALL_PROXY"], "http://127.0.0.1:9")
        shown = a.on_terminal("init", root=True)
        line, secret = printed_line(shown), shown.split()[-1]
        self.assertNotIn("drigs1_", a.log.read_text() + a.drigs("cluster", "invite").stderr + a.drigs("user", "create", "bob").stderr)
        self.assertIn(hashlib.sha256(DRIGS.read_bytes()).hexdigest(), line)
        self.assertTrue(shown.endswith(f"\nsudo drigs join {secret}\n"))

        with b.log.open("w") as log:
            shell = b.spawn(*b.as_user(), "sh", stdin=subprocess.PIPE, stdout=log, stderr=log)
        with shell.stdin:
            shell.stdin.write(f"{line} --foreground --no-tools {shlex.join(RESOURCES)}\n")
        wait_for(b.log.read_text, lambda: " is ready: " in b.log.read_text() or shell.poll() is not None, timeout=2 * TIMEOUT)
        self.assertIn("b is ready: ", b.log.read_text())
        self.assertEqual(b.installed(), ["/usr/bin/drigs", "/usr/local/bin/drigs"])
        self.assertEqual(b.run("sudo", "drigs", "-V").stdout, b.drigs("-V").stdout)
        self.assertNotIn(secret[:40], b.shell("ps -eww -o args; cat /var/log/sudo"))
        a.wait_for_roles(a="voter", b="copy")

        created = b.drigs("user", "create", "ann")
        self.assertRegex(created.stdout, r"\Adrigs login drigs1_\S+\n\Z")
        line = printed_line(b.on_terminal("user", "create", "ann"))
        self.assertRegex(laptop.paste(line, "fish").stderr, r"(?s)add \S+/.local/bin to your PATH.*logged in")
        self.assertEqual(laptop.installed(), [OWN])
        self.assertEqual(laptop.run(OWN, "run", "--chdir=/", "--", "id", "-un").stdout, "drigs-ann\n")
        self.assertEqual(a.drigs("cluster", "invite", "-o", "csv").stdout.splitlines()[0], "name,line")

        # Plain HTTP reaches nothing but the programs.
        for path in ("v1/jobs", "drigs.v1.MachineAdmin/List", "programs/../ca.pem"):
            self.assertEqual(b.http_status(f"{a.host}:7171/{path}"), 400)
        self.assertEqual(b.http_status(f"{a.host}:7171/programs/{'0' * 64}"), 404)

    def test_only_the_right_program_runs(self):
        (a,), b = self.lab("a"), self.network.add("b", kind=BareMachine)
        created = a.json("user", "create", "ann")
        *_, system, _, _, path, _, command, stdin = shlex.split(created["install"])
        self.assertEqual((system, command, stdin), (f"Linux {platform.machine()}", "login", "-"))

        # A small script takes the place of the program, and web servers take that of the controllers.
        program = b'#!/bin/sh\n[ "$1" = -V ] || echo "ran $* with $(cat)"\n'
        ran = f"ran login - with {created['login'].split()[-1]}\n"
        hosts = {"dead": f"{b.host}:9"}
        versions = {"good": program, "changed": program.replace(b"ran", b"run"), "cut": program[:-9], "upgraded": None}
        for port, (name, content) in enumerate(versions.items(), 8001):
            file = b.disk / "tmp" / name / path.lstrip("/")
            file.parent.mkdir(parents=True)
            if content:
                file.write_bytes(content)
            hosts[name] = b.serve(f"/var/tmp/{name}", port).removeprefix("http://")

        def paste(*names, shell="sh", system=system):
            arguments = [system, hashlib.sha256(program).hexdigest(), str(len(program)), path, " ".join(hosts[it] for it in names)]
            script = created["install"].rpartition("' sh ")[0]
            return b.paste(f"{script}' sh {shlex.join(arguments)} login -", shell, check=False)

        def check_refusal(done, message, installed=()):
            self.assertRegex(done.stderr, message)
            self.assertEqual((done.returncode, done.stdout, b.installed()), (1, "", list(installed)))

        def check_success(done):
            self.assertEqual((done.returncode, done.stdout, b.installed()), (0, ran, [OWN]), done.stderr)
            b.shell(f"rm {OWN}")

        check_refusal(paste("good", system="Linux s390x"), f"is for Linux s390x, not {system}; install")
        for shell in ("bash", "zsh", "fish"):
            check_success(paste("good", shell=shell))
        # Like a curl from Snap, this one can write to no file.
        b.shell("cp /usr/bin/curl /run/curl")
        b.fake("curl", 'ulimit -f 0; exec /run/curl "$@"')
        b.env["http_proxy"] = "http://127.0.0.1:9"
        for tool in ("curl", "wget"):
            for name in ("changed", "cut"):
                check_refusal(paste(name), f"refused the download from {hosts[name]}: wrong SHA-256")
            check_refusal(paste("dead", "upgraded"), "can be reached, or, after an upgrade, get a new line")
            check_success(paste("dead", "changed", "upgraded", "good"))
            if tool == "curl":
                b.hide(tool)

        b.shell(f"mount -t tmpfs -o noexec,uid=41000 bin $(dirname {OWN})")
        check_refusal(paste("good"), "cannot run in")
        b.shell(f"umount $(dirname {OWN})")

        # A line can be repeated without a download, and never replaces another program.
        paste("good")
        b.hide("wget")
        check_success(paste("dead"))
        check_refusal(paste("good"), "install curl or wget")
        b.fake("drigs", "echo other")
        check_refusal(paste("good"), "use the short line, or remove /usr/bin/drigs", ["/usr/bin/drigs"])

"""Upgrades, backups, recovery and adoption."""

import re
import shutil
import subprocess
from datetime import UTC, datetime

from drigs_testing import DRIGS, ROOT, wait_for
from drigs_testing.chunks import copies
from drigs_testing.machines import DIR, MachinesTest

OLD = """
mkdir -p /etc/drigs /var/lib/drigs; cd /etc/drigs; cp /var/tmp/tls/* .; echo secret >token
printf 'DRIGS_%s\\n' TOKEN_FILE=$PWD/token TLS_CA=$PWD/ca.pem | tee controller.env >worker.env
printf 'DRIGS_%s\\n' ID={0} PEERS=1=10.78.0.1:7070,2=10.78.0.2:7070,3=10.78.0.3:7070 LISTEN=0.0.0.0:7070 \\
    TLS_CERT=$PWD/lab.pem TLS_KEY=$PWD/lab.key DATA_DIR=/var/lib/drigs/controller >>controller.env
printf 'DRIGS_%s\\n' JOIN=10.78.0.1:7070 NAME=old{0} LABEL=rack={0} GPUS=none DATA_DIR=/var/lib/drigs/worker >>worker.env
for daemon in controller worker; do env $(cat $daemon.env) drigs $daemon >/dev/null 2>&1 & echo $! >>/run/old.pids; done
"""


class Maintenance(MachinesTest):
    def test_an_upgrade_keeps_jobs_running_and_rolls_back_a_broken_program(self):
        a, b, c = self.lab("abc")
        d = self.network.add("d")
        d.start("join", self.line, "--worker-only", "--upgrades=off")
        job = a.submit("--empty-dir", "--nodes", 4, "--", "sh", "-c", "echo started; until [ -e /var/tmp/finish ]; do sleep 1; done")
        a.wait_for_state(job, "RUNNING")
        old, file = a.machines()["a"]["program"], a.disk / "tmp/new"

        def upgrade(**options):
            return a.drigs("cluster", "upgrade", "/var/tmp/new", timeout=900, **options)

        def fails(message):
            done = upgrade(check=False)
            self.assertRegex(done.stderr, message)
            self.assertNotEqual(done.returncode, 0)
            a.wait_for_roles(a="voter", b="voter", c="voter", d="worker")
            self.assertEqual({it["program"] for it in a.machines().values()}, {old})

        program = DRIGS.read_bytes()
        other_architecture = program[:18] + bytes([62 + 183 - program[18]]) + program[19:99]
        for content, message in [
            (b"<html>", "not a DRIGS .deb"),
            (other_architecture, "no machine has that architecture"),
            (program[:99999], "nothing was restarted"),
        ]:
            file.write_bytes(content)
            fails(message)
        for daemon in ("controller", "worker"):
            flags = [f'-DBROKEN="{daemon}"', '-DPROGRAM="/run/bin/drigs"', "-o", file]
            subprocess.run(["cc", *flags, ROOT / "tests/machines/broken.c"], check=True)
            fails(f"stopped at the {daemon} on .: rolled back")

        a.shell(
            "cd /var/tmp; mkdir -p deb/DEBIAN deb/usr/bin; (cat /run/bin/drigs; echo 2) >deb/usr/bin/drigs;"
            "printf 'Package: drigs\\nVersion: 2\\nArchitecture: all\\n' >deb/DEBIAN/control; dpkg-deb -Znone -b deb new"
        )
        self.assertIn("admin", upgrade(token=a.token("ann"), check=False).stderr)
        self.assertRegex(upgrade().stderr, r"skipping d: it has opted out\n(.*controller.*\n){3}(.*worker.*\n){3}upgraded 3 machines")
        d.drigs("join", "--upgrades=on", root=True)
        wait_for("d to get the lab's program", lambda: len({it["program"] for it in a.machines().values()}) == 1, interval=1)
        (new,) = {it["program"] for it in a.machines().values()}
        self.assertNotEqual(new, old)
        self.assertIn("upgrade machines", a.drigs("events", "--user", "pat").stdout)
        for machine in (a, b, c, d):
            machine.shell(f"pgrep -f '{new}/drigs worker$'; touch /var/tmp/finish")
        a.wait_for_state(job, "COMPLETED")
        self.assertEqual(a.json("inspect", f"{job}.0")["attempt"], 1)
        wait_for("the broken programs to be deleted", lambda: {it.parent.name for it in a.dir.glob("programs/*/drigs")} == {old, new})

    def test_one_command_restores_everything_and_the_other_machines_follow(self):
        a, b, c, d = self.lab("abcd", "--backup-every=15s")
        job, stored_at = a.store_data(), datetime.now(UTC).isoformat()
        wait_for("a backup", lambda: (a.machines()["d"]["backup_at"] or "") > stored_at, interval=2)
        d.cut_power()
        a.destroy()
        b.destroy()
        d.boot()
        backup = max(d.dir.glob("backups/2*"))
        d.start("init", "--restore", f"{DIR}/backups/{backup.name}", "--yes")
        d.wait_for_roles(d="voter", c="copy")
        self.forget(d, "ab")
        d.check_data(job)

        restored_at = datetime.now(UTC).isoformat()
        wait_for("another backup", lambda: (d.machines()["c"]["backup_at"] or "") > restored_at, interval=2)
        c.cut_power()
        new = self.network.add("new")
        shutil.copytree(max(c.dir.glob("backups/2*")), new.disk / "tmp/backup")
        self.assertIn("still works", new.error("init", "--restore=/var/tmp/backup", "--foreground", root=True))
        d.destroy()
        new.start("init", "--restore=/var/tmp/backup", "--yes")
        c.power_on()
        c.drigs("join", new.invite(), root=True)
        new.wait_for_roles(new="voter", c="copy")
        self.forget(new, "d")
        new.check_data(job)

    def test_the_copy_continues_when_the_only_voter_is_lost(self):
        a, b = self.lab("ab")
        job = a.store_data()

        def files(machine):
            return {it.name for it in (machine.dir / "controller/secret-keys").rglob("*")} | set(copies(machine.dir / "controller"))

        wait_for(lambda: f"the copy of {files(a) - files(b)}", lambda: files(a) <= files(b))
        a.cut_power()
        wait_for("the recovery to notice the running agent", lambda: "first stop the" in b.error("init", "--recover", root=True))
        b.cut_power()
        b.boot()
        b.start("init", "--recover", "--yes")
        self.forget(b, "a")
        b.check_data(job)
        # The old voter is a quorum by itself, but must give way if it returns after all.
        a.power_on()
        b.wait_for_roles(a="copy", b="voter")

    def test_an_existing_cluster_is_adopted_one_machine_at_a_time(self):
        a, b, c = machines = [self.network.add(name) for name in "abc"]
        a.shell("cd /var/tmp; for dir in tls other; do drigs cluster certificates --dir $dir --hosts lab; done")
        for number, machine in enumerate(machines, 1):
            if machine != a:
                shutil.copytree(a.disk / "tmp/tls", machine.disk / "tmp/tls")
            machine.shell(OLD.format(number))
        admin = "drigs --deadline=2m -H 10.78.0.1:7070 --token=secret --tls-ca=/etc/drigs/ca.pem"
        a.run("sh", "-ec", f"{admin} user create pat --role=admin | sh")
        job = a.store_data()
        running = a.submit("--empty-dir", "-l", "rack=2", "--", "sleep", 3600)
        a.wait_for_state(running, "RUNNING")
        self.assertIn("add --adopt", a.error("init", "--foreground", root=True))
        for key, message in [("other", "is not the key"), ("tls", "stop this machine's controller")]:
            self.assertIn(message, a.error("init", "--adopt", f"--ca-key=/var/tmp/{key}/ca.key", "--foreground", root=True))
        stop = "for pid in $(cat /run/old.pids); do kill $pid; tail --pid $pid -f /dev/null; done"
        a.shell(stop)
        line = a.init("--adopt", "--ca-key=/var/tmp/tls/ca.key")
        for machine in (b, c):
            machine.shell(stop)
            machine.start("join", line, "--adopt")
        a.wait_for_roles(old1="voter", old2="voter", old3="voter")
        self.assertEqual([it["controller"] for it in a.machines().values()], [1, 2, 3])
        self.assertEqual((a.state(running), a.json("inspect", f"{running}.0")["attempt"]), ("RUNNING", 1))
        a.drigs("run", "--empty-dir", "-l", "rack=3", "--", "true")
        a.check_data(job)

    def test_an_adopted_cluster_keeps_the_ca_of_its_secret(self):
        a, b, c, ann = [self.network.add(name) for name in ("a", "b", "c", "ann")]
        for number, machine in enumerate((a, b, c), 1):
            script = re.sub(r"TLS_\w+=\S+|cp /var/tmp/tls/\* \.;", "", OLD.format(number))
            machine.shell(script.replace("echo secret", "echo a-secret-that-is-long-enough"))
        ann.run("sh", "-c", a.drigs("--deadline=2m", "--token-file=/etc/drigs/token", "user", "create", "ann").stdout)
        stop = "for pid in $(cat /run/old.pids); do kill $pid; tail --pid $pid -f /dev/null; done"
        a.shell(stop)
        line = a.init("--adopt")
        b.shell(stop)
        b.start("join", line, "--adopt")
        for rack in (1, 2):
            ann.drigs("run", "--chdir=/", "-l", f"rack={rack}", "--", "true")

    def forget(self, client, names):
        for name in names:
            delete = ["worker", "delete", name, "--yes"]
            wait_for(f"{name} to be lost", lambda it=delete: client.drigs(*it, check=False).returncode == 0, interval=2)

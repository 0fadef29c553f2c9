"""Mishaps that were reported for other systems. `tests/reports/machines.md` lists the reports."""

import contextlib
import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

from drigs_testing import DRIGS, TIMEOUT, wait_for
from drigs_testing.machines import DIR, MachinesTest

# Puts the wall clock 400 days ahead while a file exists.
FAST_CLOCK = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && !access("/var/tmp/fast", F_OK)) time->tv_sec += 400 * 86400;
    return result;
}
"""


def run_on(client, count):
    """Runs a job on `count` machines at once."""
    client.wait_for_state(client.submit("--empty-dir", "--nodes", count, "--", "true"), "COMPLETED")


def problems(client, name):
    return "\n".join(client.machines().get(name, {}).get("problems", []))


def renumber(machine, number):
    machine.cut_power()
    machine.host = f"10.78.0.{number}"
    machine.boot()


class Joins(MachinesTest):
    def test_hardened_machines_join_at_once_and_are_renamed(self):
        a, *others = machines = [self.network.add(name) for name in "abcd"]
        for machine in machines:
            machine.prefix += ["sh", "-c", 'umask 077; exec "$@"', "-"]
            for name in ("http_proxy", "https_proxy", "all_proxy"):
                machine.env[name] = machine.env[name.upper()] = "http://127.0.0.1:9"
        line = a.init()
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda it: it.start("join", line), others))
        wait_for("three voters", lambda: sorted(it["role"] for it in a.machines().values()) == ["spare", *["voter"] * 3], interval=1)
        job, workers = a.store_data(), {(it["name"], it["worker_id"]) for it in a.json("workers")}
        for machine in machines:
            machine.cut_power()
        for machine in machines:
            machine.name += "-renamed"
            machine.power_on()
        wait_for("a leader", a.machines, interval=1)
        run_on(a, 4)
        self.assertEqual({(it["name"], it["worker_id"]) for it in a.json("workers")}, workers)
        a.check_data(job)

    def test_only_one_of_two_simultaneous_joins_gets_a_name(self):
        (a,) = self.lab("a")

        def joins(machine):
            try:
                return bool(machine.start("join", self.line, "--worker-only"))
            except AssertionError as error:
                self.assertIn("named ubuntu", str(error))
                return False

        with ThreadPoolExecutor() as pool:
            self.assertCountEqual(pool.map(joins, [self.network.add("ubuntu") for _ in range(2)]), [True, False])
        self.assertCountEqual([it["name"] for it in a.json("workers")], ["a", "ubuntu"])

    def test_a_join_can_be_repeated_after_an_unusable_disk_or_an_interruption(self):
        (a,) = self.lab("a")
        b, c = self.network.add("b"), self.network.add("c")
        for options, message in [("size=1m", "No space left"), ("noexec", "noexec")]:
            once = a.invite("--uses=1")
            b.shell(f"mkdir -p {DIR}; mount -t tmpfs -o mode=755,{options} disk {DIR}")
            error = b.error("join", "-", "--foreground", input=once, root=True)
            self.assertEqual(b.shell(f"ls -A {DIR}; umount {DIR}"), "")
            with self.subTest(options):
                self.assertIn(message, error.splitlines()[-1])
                self.assertNotIn("is used up", b.error("join", "-", "--foreground", "--name=a", input=once, root=True))

        b.start("join", self.line, until="starting a controller")
        b.shell("kill -INT $(pgrep -of '^drigs join')")
        b.services[-1].wait(TIMEOUT)
        run_on(a, 1)
        b.start("join", self.line, until=" is ready: |starting b")
        once = a.invite("--uses=1")
        c.start("join", once, until="waiting for c")
        c.cut_power()
        c.boot()
        c.start("join", once, until="starting")
        a.wait_for_roles(a="voter", b="voter", c="voter")
        self.assertCountEqual([it["name"] for it in a.json("workers")], "abc")


class Identities(MachinesTest):
    def clone(self, original):
        """Returns a machine with a copy of the disk, and an address of its own."""
        clone = self.network.add("clone")
        clone.cut_power()
        original.cut_power()
        shutil.rmtree(clone.disk)
        subprocess.run(["cp", "-a", original.disk, clone.disk], check=True)
        original.power_on()
        return clone

    def start_job(self, client):
        run_on(client, 2)
        job = client.submit("--empty-dir", "--nodes", 2, "--", "sleep", 3600)
        client.wait_for_state(job, "RUNNING")
        return job

    def assert_undisturbed(self, client, job):
        self.assertEqual((client.state(job), client.json("inspect", f"{job}.0")["attempt"]), ("RUNNING", 1))

    def test_a_disk_image_of_a_candidate_does_not_displace_it(self):
        a, b = self.lab("ab")
        clone = self.clone(b)
        # An image keeps its inode numbers, so the daemons cannot recognize it as a copy.
        for path in (clone.dir / "worker/worker.json", clone.dir / "controller/node.json"):
            path.write_text(json.dumps({**json.loads(path.read_text()), "home": None}))
        job = self.start_job(a)
        # After its second boot, the clone has counted more boots than the original.
        for boots in (1, 2):
            clone.power_on()
            wait_for("the clone to be noticed", lambda n=boots: clone.log.read_text().count("was copied") == n)
            self.assert_undisturbed(a, job)
            clone.cut_power()
        a.wait_for_roles(a="voter", b="copy")
        run_on(a, 2)

    def test_a_copy_of_a_worker_leaves_and_joins_without_removing_the_original(self):
        (a,) = self.lab("a")
        b = self.network.add("b")
        b.start("join", self.line, "--worker-only")
        clone = self.clone(b)
        job = self.start_job(a)
        clone.power_on()
        wait_for("the clone to be noticed", lambda: "was copied" in clone.log.read_text())
        self.assertIn("the original still runs", clone.error("join", "--moved-data", root=True))
        clone.drigs("leave", "--force", root=True)
        self.assertIn("b", [it["name"] for it in a.json("workers")])
        clone.start("join", self.line, "--worker-only")
        a.wait_for_roles(b="worker", clone="worker")
        self.assert_undisturbed(a, job)

    def test_a_voter_with_a_new_address_says_so_and_moves(self):
        a, _, c = self.lab("abc")
        renumber(c, 33)
        c.start("join", until="starting")
        run_on(a, 3)
        with self.subTest("the cause is shown"):
            wait_for("a problem that names the old address", lambda: "10.78.0.3" in problems(a, "c"), interval=1)
        self.assertIn("not an address of this machine", c.error("join", "--address=10.78.0.34", root=True))
        self.assertIn("cannot reach 127.0.0.1:7070", c.error("join", "--address=127.0.0.1", root=True))
        controller = a.machines()["c"]["controller"]
        c.drigs("join", "--address=10.78.0.33", root=True, timeout=2 * TIMEOUT)
        a.wait_for_roles(a="voter", b="voter", c="voter")
        self.assertEqual([a.machines()["c"][it] for it in ("address", "controller")], ["10.78.0.33:7070", controller])

        wait_for("the job to end", lambda: not list(c.dir.glob("worker/attempts/*.*.*")))
        c.drigs("leave", root=True, timeout=2 * TIMEOUT)
        c.start("join", self.line)
        a.wait_for_roles(a="voter", b="voter", c="voter")
        self.assertCountEqual([it["name"] for it in a.json("workers")], "abc")

    def test_the_only_voter_survives_a_truncated_backup_and_moves_to_a_new_address(self):
        (a,) = self.lab("a")
        backup = wait_for("a backup", lambda: max(a.dir.glob("backups/2*"), default=None))
        job = a.store_data()
        a.cut_power()
        os.truncate(backup / "cluster.drigs", (backup / "cluster.drigs").stat().st_size // 2)
        a.boot()
        self.assertIn("cluster.drigs", a.error("init", f"--restore={DIR}/backups/{backup.name}", "--foreground", root=True))
        a.start("join", until="starting")
        a.check_data(job)

        renumber(a, 11)
        a.start("join", f"--address={a.host}")
        a.check_data(job)


class Damage(MachinesTest):
    def test_a_voter_boots_with_its_clock_far_ahead(self):
        a, _, c = self.lab("abc")
        c.cut_power()
        subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", c.disk / "tmp/clock.so"], input=FAST_CLOCK, text=True, check=True)
        (c.disk / "tmp/fast").touch()
        certificate = c.dir / "controller-config/controller.pem"
        before = certificate.read_text()
        c.boot()
        c.prefix += ["env", "LD_PRELOAD=/var/tmp/clock.so"]
        c.start("join", until="starting")
        wait_for("a certificate from the future", lambda: certificate.read_text() != before)
        run_on(a, 2)
        (c.disk / "tmp/fast").unlink()
        run_on(a, 3)
        a.wait_for_roles(a="voter", b="voter", c="voter")
        # Without c's vote and certificate, there is now no majority.
        a.cut_power()
        wait_for("a majority", lambda: c.drigs("submit", "--", "true", check=False).returncode == 0)

    def test_machines_with_emptied_files_recover_or_can_leave(self):
        a, b = self.lab("ab")
        for name in ("state", "machine"):
            with self.subTest(f"{name}.json"):
                machine = self.network.add(name)
                machine.start("join", self.line, "--worker-only")
                machine.cut_power()
                os.truncate(machine.dir / f"{name}.json", 0)
                machine.boot()
                machine.drigs("leave", "--force", root=True)
                machine.start("join", self.line, "--worker-only", f"--name=new-{name}")
        b.cut_power()
        certificate = b.dir / "controller-config/controller.pem"
        os.truncate(certificate, 0)
        b.power_on()
        wait_for("a new certificate", certificate.read_text)
        a.wait_for_roles(a="voter", b="copy")

    def test_backups_and_an_upgrade_survive_a_full_disk_and_a_power_cut(self):
        (a,) = self.lab("a", "--backup-every=15s")
        b = self.network.add("b")
        b.shell(f"mkdir {DIR}; mount -t tmpfs -o mode=755,size=8g disk {DIR}")
        b.start("join", self.line)
        job, old = a.store_data(), a.machines()["b"]["program"]
        wait_for("a backup", lambda: a.machines()["b"]["backup_at"], interval=1)
        (b.disk / "tmp/new").write_bytes(DRIGS.read_bytes() + b"2")
        # With protection, b would report its disk in time, and the upgrade would skip it.
        a.drigs("settings", "set", "--protection", "false")
        # The controller's log still has room, but a program or a backup has not.
        b.shell(f"mount -o remount,size=$(($(df -k --output=used {DIR} | tail -1) + 8192))k {DIR}")
        self.assertRegex(b.error("cluster", "upgrade", "/var/tmp/new", timeout=900), "No space left.*nothing was restarted")
        wait_for("the backup to fail", lambda: "backup failed" in problems(a, "b"), interval=1)
        b.shell(f"drigs cluster inspect-backup $(ls -d {DIR}/backups/2* | tail -1)/cluster.drigs; mount -o remount,size=8g {DIR}")
        wait_for("the next backup", lambda: not problems(a, "b"), interval=1)

        def is_trying():
            with contextlib.suppress(FileNotFoundError):
                return json.loads((a.dir / "controller-launch.json").read_text())["program"] != old

        upgrade = b.spawn(*b._as(False), "drigs", "cluster", "upgrade", "/var/tmp/new", stderr=subprocess.PIPE)
        wait_for("the voter to try the new program", lambda: is_trying() or upgrade.poll() is not None, timeout=900)
        a.cut_power()
        a.power_on()
        errors = upgrade.communicate(timeout=900)[1]
        self.assertEqual(upgrade.returncode, 0, errors)
        wait_for("the new program", lambda: [it["program"] != old for it in a.machines().values()] == [True, True], interval=1)
        a.check_data(job)

"""No rebuild, damaged file or wrong clock costs a lab work that nobody has given up."""

import shutil
import subprocess

from drigs_testing import wait_for
from drigs_testing.machines import DIR, MachinesTest

SHIFTED_CLOCK = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *at) {
    int result = syscall(SYS_clock_gettime, id, at);
    if (id == CLOCK_REALTIME && !access("/var/tmp/wrong", F_OK)) at->tv_sec += %d * 86400L;
    return result;
}
"""


def cluster_id(machine):
    return machine.query("-H", f"{machine.host}:7070", "cluster", "status").get(
        "cluster_id"
    )


def recover_alone(machine):
    machine.cut_power()
    machine.boot()
    machine.unplug()
    machine.start("init", "--recover", "--yes")


def damage(machine):
    machine.cut_power()
    for path in machine.dir.glob("controller/state-*.db*"):
        path.write_bytes(b"x" * 8192)
    machine.power_on()


class Lineages(MachinesTest):
    def test_two_used_clusters_wait_for_a_choice_and_a_removal_stays(self):
        a, b, c = self.lab("abc")
        a.wait_for_roles(a="voter", b="voter", c="voter")
        bob = a.add_user("bob")
        recover_alone(c)
        job = c.store_data()
        a.drigs("user", "delete", "bob", "--yes")
        old, new = cluster_id(a), cluster_id(c)
        self.assertIn(
            "not one of two clusters", a.error("cluster", "choose", new, "--yes")
        )
        c.plug_in()
        for machine, other in [(a, new), (c, old)]:

            def status(machine=machine):
                return machine.drigs(
                    "-H", f"{machine.host}:7070", "status", check=False
                ).stdout

            wait_for(
                status,
                lambda status=status, other=other: (
                    f"{other}, has" in status() and "worker delete" not in status()
                ),
                interval=1,
            )
        choose = ["-H", f"{a.host}:7070", "cluster", "choose", new]
        self.assertRegex(
            a.error(*choose, input=""),
            f"(?s){old} will give way.*writes that the other lacks.*pass --yes",
        )
        self.assertEqual([cluster_id(it) for it in (a, b, c)], [old, old, new])
        a.drigs(*choose, "--yes")
        wait_for(
            "one cluster", lambda: cluster_id(a) == cluster_id(b) == new, interval=1
        )
        c.wait_for_roles(a="voter", b="voter", c="voter")
        c.check_data(job)
        self.assertIn("no longer accepts your login", bob.error("whoami"))
        self.assertIn(
            "because an admin chose", c.wait_for_problem("lineage", "a")["cause"]
        )

    def test_a_booting_voter_gives_up_the_work_whose_loss_was_confirmed(self):
        a, b = self.lab("ab")
        a.wait_for_roles(a="voter", b="copy")
        b.cut_power()
        job = a.store_data()
        a.cut_power()
        recover_alone(b)
        b.plug_in()
        a.power_on()
        b.wait_for_roles(a="copy", b="voter")
        self.assertFalse(b.query("inspect", job))

    def test_an_unused_recovery_gives_way_and_a_restore_repeats_a_removal(self):
        a, b = self.lab("ab", "--backup-every=10s")
        a.wait_for_roles(a="voter", b="copy")
        recover_alone(b)
        b.cut_power()
        bob = a.add_user("bob")
        bob.drigs("secret", "set", "PRIVATE", input="text")
        before = set(a.dir.glob("backups/2*"))
        b.power_on()
        a.wait_for_roles(a="voter", b="copy")
        wait_for("two backups", lambda: len(set(a.dir.glob("backups/2*")) - before) > 1)
        shutil.copytree(max(a.dir.glob("backups/2*")), a.disk / "tmp/backup")
        b.cut_power()
        a.drigs("user", "delete", "bob", "--yes")
        wait_for(
            "the record",
            lambda: (
                "last_worker" in (a.dir / "controller/revocations.json").read_text()
            ),
        )
        a.cut_power()
        a.boot()
        a.start("init", "--restore=/var/tmp/backup", "--yes")
        self.assertIn("no longer accepts your login", bob.error("whoami"))
        successor = a.add_user("bob")
        b.power_on()
        a.wait_for_roles(a="voter", b="copy")
        self.assertNotIn("PRIVATE", successor.drigs("secret", "list").stdout)

    def test_only_a_damaged_controller_beside_a_majority_is_rebuilt(self):
        a, b, c = self.lab("abc")
        a.wait_for_roles(a="voter", b="voter", c="voter")
        job = a.store_data()
        c.cut_power()
        c.boot()
        c.shell(
            f"mount --bind {DIR}/controller {DIR}/controller; mount -o remount,bind,ro {DIR}/controller"
        )
        c.start("join", until="starting")
        a.wait_for_status(
            "keeps exiting: .*Read-only.*\n.*make that directory writable"
        )
        self.assertNotRegex(a.drigs("status").stdout, "firewall|upgrade")
        b.cut_power()
        damage(c)
        wait_for(
            "repeated starts",
            lambda: c.log.read_text().count("move the data directory away") > 5,
        )
        self.assertFalse((c.dir / "set-aside").exists())
        b.power_on()
        a.wait_for_roles(a="voter", b="voter", c="voter")
        self.assertEqual(len(list(c.dir.glob("set-aside/*/controller/log.db"))), 1)
        problem = a.wait_for_problem("lineage", "c")
        self.assertIn("damaged controller", problem["cause"])
        a.drigs(*problem["remedy"].split("`")[1].split()[1:], "--yes")
        wait_for(
            "no problems", lambda: a.query("status").get("problems") == [], interval=1
        )
        a.check_data(job)

    def test_a_wrong_clock_is_named_until_it_is_right(self):
        """In https://github.com/k3s-io/k3s/issues/6152, a certificate from the future was never replaced."""
        a, b = self.lab("ab")
        for days, cause in [
            (-9000, "not valid yet"),
            (3, "3d ahead of cluster time"),
            (400, "has expired"),
        ]:
            a.wait_for_roles(a="voter", b="copy")
            b.cut_power()
            command = [
                "cc",
                "-shared",
                "-fPIC",
                "-xc",
                "-",
                "-o",
                b.disk / "tmp/clock.so",
            ]
            subprocess.run(command, input=SHIFTED_CLOCK % days, text=True, check=True)
            (b.disk / "tmp/wrong").touch()
            b.boot()
            b.prefix += ["env", "LD_PRELOAD=/var/tmp/clock.so"]
            b.start("join", until="starting")
            a.wait_for_status(f"b: .*{cause}")
            self.assertEqual(
                [it["kind"] for it in a.json("status")["problems"]], ["clock"]
            )
            (b.disk / "tmp/wrong").unlink()
            wait_for(
                "no problems",
                lambda: a.query("status").get("problems") == [],
                interval=1,
            )

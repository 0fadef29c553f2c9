"""A rebuild or a returning machine destroys nothing by mistake, and undoes no removal."""

import hashlib
import shutil
import subprocess

from drigs_testing import wait_for
from drigs_testing.machines import DIR, MachinesTest

SLOW_CLOCK = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec -= 9000 * 86400;
    return result;
}
"""


def contents(directory):
    return {it: hashlib.sha256(it.read_bytes()).digest() for it in directory.rglob("*") if it.is_file()}


def reboot(machine):
    machine.cut_power()
    machine.boot()


class Rebuilds(MachinesTest):
    def test_set_aside_data_is_restored_whole_and_stays_unchanged(self):
        (a,) = self.lab("a")
        backup = max(wait_for("a backup", lambda: list(a.dir.glob("backups/2*"))))
        job = a.store_data()
        # The last write before the power fails.
        a.drigs("user", "create", "bob")
        reboot(a)
        self.assertIn("use --recover", a.error("init", f"--restore={DIR}/controller", "--foreground", root=True))
        self.assertNotIn("bob (user)", a.start("init", f"--restore={DIR}/backups/{backup.name}", "--yes"))
        (aside,) = a.dir.glob("set-aside/*")
        before = contents(aside)
        reboot(a)
        printed = a.start("init", f"--restore={DIR}/set-aside/{aside.name}", "--yes")
        self.assertRegex(printed, r"(?s)set aside ends at .* ago.*bob \(user\): token .*drigs token delete")
        a.check_data(job)
        self.assertEqual(contents(aside), before)

        a.cut_power()
        new = self.network.add("new")
        shutil.copytree(aside, new.disk / "tmp/aside", symlinks=True)
        new.start("init", "--restore=/var/tmp/aside/controller", "--yes")
        wait_for("a to be deleted", lambda: new.drigs("worker", "delete", "a", "--yes", check=False).returncode == 0, interval=1)
        new.check_data(job)

    def test_a_wrong_clock_is_named_and_a_recovery_waits_until_no_controller_answers(self):
        a, b, c = self.lab("abc")
        a.wait_for_roles(a="voter", b="voter", c="voter")
        reboot(c)
        new = self.network.add("new")
        for it in (c, new):
            subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", it.disk / "tmp/clock.so"], input=SLOW_CLOCK, text=True, check=True)
            it.prefix += ["env", "LD_PRELOAD=/var/tmp/clock.so"]
        recover = ("init", "--recover", "--yes", "--foreground")
        texts = [c.error(*recover, root=True), new.error("join", "-", "--foreground", input=self.line, root=True)]
        c.start("join", until="starting")
        texts += [c.error("jobs"), c.error("status"), c.drigs("doctor", check=False).stdout]
        for text in texts:
            self.assertRegex(text, "not valid yet.*clock")
            self.assertNotRegex(text, "--recover|start a majority|open a firewall")

        a.cut_power()
        reboot(c)
        wait_for("b to be named", lambda: "b (10.78.0.2:7070) still answers" in c.error(*recover, root=True))
        b.cut_power()
        c.start(*recover[:-1])

    def test_a_machine_that_left_empties_only_the_home_of_a_removed_user(self):
        (a,), b = self.lab("a"), self.network.add("b")

        def join():
            b.start("join", a.invite(), "--worker-only")

        def append(client, word):
            return client.drigs("run", "--empty-dir", "--exclude=a", "--", "sh", "-c", f"echo {word} >>~/notes; cat ~/notes").stdout.split()

        join()
        ann, bob = a.add_user("ann"), a.add_user("bob")
        self.assertEqual([append(ann, "old"), append(bob, "old")], [["old"], ["old"]])
        b.drigs("leave", "--force", root=True)
        a.drigs("user", "delete", "ann", "--yes")
        ann = a.add_user("ann")
        join()
        self.assertEqual([append(ann, "new"), append(bob, "new")], [["new"], ["old", "new"]])
        b.drigs("leave", "--force", root=True)
        join()
        self.assertEqual(append(ann, "again"), ["new", "again"])

    def test_inspect_tells_of_expired_data(self):
        (a,) = self.lab("a", "--worker-env=DRIGS_KEEP_OUTPUT=1s")
        a.drigs("storage", "set", "--retention", "1m", "--yes")
        stored = a.store_data()
        a.run("touch", "code")
        stopped = a.submit("--files=code", "--time=2s", "--", "sh", "-c", "touch model; sleep 60")
        for job, text in ((stored, "after the retention period"), (stopped, "--keep-output")):
            wait_for(text, lambda job=job, text=text: text in a.drigs("inspect", job).stdout, timeout=240, interval=2)
            self.assertEqual(a.drigs("events", "--job", job).stdout.count(text), 1)

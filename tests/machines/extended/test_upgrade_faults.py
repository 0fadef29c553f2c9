"""`drigs cluster upgrade` from the previous release, with power cuts and with programs that crash.

Builds the release from git, unless DRIGS_OLD_BIN names its program. DRIGS_TEST_CUTS selects seeds, as `FIRST-LAST`, and
DRIGS_TEST_MACHINES the labs, `a` or `abc`. DRIGS_TEST_LABS labs run at once. A development build of the release loses its leader on a
busy CPU, so run nothing else beside labs of three.
"""

import contextlib
import json
import os
import random
import re
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from drigs_testing import DRIGS, previous_release, wait_for
from drigs_testing.machines import Network

FIRST, LAST = map(int, os.environ.get("DRIGS_TEST_CUTS", "1-20").split("-"))
LABS = os.environ.get("DRIGS_TEST_MACHINES", "a abc").split()
NEW = "/var/tmp/new"
# What the machines log as an upgrade proceeds. A cut follows one of these by a few seconds.
STEPS = ["controller started", "upgrade finished", "restarting with the new program", "committed the program"]
# Follows them only if the new program has a higher feature level.
RAISE = "raised the cluster's"


@contextlib.contextmanager
def released_lab(names, program, *flags):
    """Yields the machines, an admin's laptop with the release's command, and the job for `check_data`."""
    with Network() as network:
        try:
            first, *others = machines = [network.add(name, binary=program) for name in names]
            line = first.init(*flags)
            for machine in others:
                machine.start("join", line)
            first.wait_for_roles(**dict.fromkeys(names, "voter"))
            laptop = network.add("laptop", binary=program)
            laptop.run("sh", "-c", first.drigs("user", "create", "pat", "--role=admin").stdout)
            for machine in [*machines, laptop]:
                machine.shell(f"cp {DRIGS} {NEW}")
            yield machines, laptop, laptop.store_data()
        except BaseException:
            network.print_logs()
            raise


def level(client):
    return client.query("cluster", "status").get("feature_level")


def start_jobs(machines, laptop):
    """Returns one running job for each machine's GPU."""
    script = "echo started; until [ -e /var/tmp/go ]; do sleep 0.5; done; echo ended"
    jobs = [laptop.submit("-G", 1, "--", "sh", "-c", script) for _ in machines]
    for job in jobs:
        laptop.wait_for_output(job, "started")
    return jobs


def crashing_program(laptop, seconds):
    """Returns the path of the new program with a controller that crashes."""
    source = f"""
    #include <string.h>
    #include <unistd.h>
    int main(int count, char **args) {{
        if (count > 1 && !strcmp(args[1], "controller")) alarm({seconds});
        return execv("{NEW}", args);
    }}"""
    subprocess.run(["cc", "-xc", "-", "-o", laptop.disk / "tmp/crashing"], input=source, text=True, check=True)
    return "/var/tmp/crashing"


class UpgradeFaults(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        if os.geteuid() != 0:
            raise unittest.SkipTest("needs root")
        cls.new_level = int(re.search(r"feature level (\d+)", subprocess.check_output([DRIGS, "--version"], text=True))[1])
        cls.released = previous_release.program()
        cls.level_rises = cls.new_level > previous_release.LEVEL

    def each(self, trial, cases):
        with ThreadPoolExecutor(int(os.environ.get("DRIGS_TEST_LABS", "3"))) as pool:
            for case, future in [(it, pool.submit(trial, *it)) for it in cases]:
                with self.subTest(case):
                    print(case, future.result(), file=sys.stderr)

    def finish_upgrade(self, machines, laptop, job):
        """Repeats the upgrade, as `status` advises, and checks its result."""

        def upgrade():
            done = laptop.drigs("cluster", "upgrade", NEW, program=NEW, timeout=1800, check=False)
            # An order of an interrupted command holds for some seconds.
            self.assertTrue(done.returncode == 0 or "another upgrade is in progress" in done.stderr, done.stderr)
            return done.returncode == 0

        wait_for("the upgrade", upgrade, interval=5)
        wait_for("the new program's level", lambda: level(laptop) == self.new_level, interval=1)
        laptop.wait_for_roles(**{it.name: "voter" for it in machines})
        wait_for("no problems", lambda: laptop.json("status", program=NEW)["problems"] == [], interval=1)
        laptop.check_data(job)

    def finish_jobs(self, machines, laptop, jobs):
        for machine in machines:
            machine.shell("touch /var/tmp/go")
        for job in jobs:
            laptop.wait_for_state(job, "COMPLETED")
            self.assertEqual(laptop.drigs("logs", job).stdout, "started\nended\n")
            self.assertEqual([it["attempt"] for it in laptop.json("inspect", job)["task_list"]], [1])

    def cut(self, names, seed):
        dice = random.Random(f"{names} {seed}")
        steps = [*STEPS, RAISE] if self.level_rises else STEPS
        step, delay = steps[seed % len(steps)], dice.uniform(0, 4)
        count = 1 if step == RAISE else dice.randint(1, len(names) * (2 if step == "upgrade finished" else 1))
        with released_lab(names, self.released) as (machines, laptop, job):
            victims = dice.choice([machines, [dice.choice(machines)]])

            def seen():
                return sum(it.log.read_text(errors="replace").count(step) for it in machines)

            before = seen()
            upgrade = laptop.spawn(*laptop._as(False), "drigs", "cluster", "upgrade", NEW, stderr=subprocess.DEVNULL)
            wait_for(f"{step!r} to be logged {count} times", lambda: seen() >= before + count, timeout=900, interval=0.05)
            time.sleep(delay)
            for machine in victims:
                machine.cut_power()
            laptop.shell("pkill -x drigs || true")
            upgrade.wait()
            for machine in victims:
                machine.power_on()
            laptop.wait_for_roles(**dict.fromkeys(names, "voter"))
            laptop.check_data(job)
            found = level(laptop)
            self.finish_upgrade(machines, laptop, job)
        return f"cut {[it.name for it in victims]} {delay:.1f} s after {step!r} number {count}; worked by itself at level {found}"

    def crash_early(self, names):
        with released_lab(names, self.released) as (machines, laptop, job):
            old, running = laptop.machines()["a"]["program"], start_jobs(machines, laptop)
            laptop.drigs("cluster", "upgrade", crashing_program(laptop, 10), timeout=1800, check=False)

            def is_undone():
                return {it["program"] for it in laptop.machines().values()} == {old}

            wait_for("the machines to return to the release", is_undone, timeout=600, interval=2)
            versions = {it["version"] for it in wait_for("a leader", lambda: laptop.query("cluster", "status").get("members"))}
            self.assertEqual(level(laptop), previous_release.LEVEL)
            self.finish_upgrade(machines, laptop, job)
            self.finish_jobs(machines, laptop, running)
        return f"the agents returned to the release; controllers had {versions}"

    def crash_late(self, names):
        with released_lab(names, self.released) as (machines, laptop, job):
            laptop.drigs("cluster", "upgrade", crashing_program(laptop, 600), timeout=1800)

            def crashes():
                problems = laptop.drigs("status", program=NEW, check=False).stdout
                return re.search(r"the controller keeps exiting.*\n.*a corrected version to `drigs cluster upgrade`", problems)

            wait_for("the crashes to be listed", crashes, timeout=1500, interval=10)
            self.assertEqual(wait_for("a leader", lambda: level(laptop)), self.new_level)
            laptop.check_data(job)
            self.finish_upgrade(machines, laptop, job)
        return "worked between the crashes, and with the corrected program"

    def test_the_release_is_refused_after_the_commit_and_replaced_when_it_joins(self):
        if not self.level_rises:
            self.skipTest("needs a feature level above that of the previous release")
        old_level = previous_release.LEVEL
        with released_lab("a", self.released) as ((a,), laptop, job):
            self.finish_upgrade([a], laptop, job)
            new = laptop.machines()["a"]["program"]
            state = a.dir / "state.json"
            wait_for("the agent to learn the level", lambda: json.loads(state.read_text())["feature_level"] > old_level)
            local = a.drigs("join", "--program=/run/bin/drigs", program=NEW, root=True, check=False)
            self.assertIn(f"it supports feature level {old_level}, and the cluster's data is at", local.stderr)
            self.assertIn("rolled back", laptop.error("cluster", "upgrade", "/run/bin/drigs", program=NEW, timeout=900))
            a.network.add("b", binary=self.released).start("join", laptop.invite())
            laptop.wait_for_roles(a="voter", b="copy")
            self.assertEqual(laptop.machines()["b"]["program"], new)
            laptop.check_data(job)

    def test_a_lab_below_the_floor_is_upgraded_only_with_its_controllers_stopped(self):
        """DRIGS_OLD_BIN can also name the program of 0.6.0, whose highest level this is."""
        limit = "--controller-env=DRIGS_MAX_FEATURE_LEVEL="
        with released_lab("abc", self.released, f"{limit}25") as (machines, laptop, job):
            running = start_jobs(machines, laptop)
            self.assertRegex(laptop.error("cluster", "upgrade", NEW, timeout=900), "stop all controllers.*nothing was restarted")
            self.assertIn("upgrade", laptop.error("jobs", program=NEW))
            self.assertEqual(level(laptop), 25)

            for machine in machines:
                machine.shell("pkill -f '[-]-foreground'")
                machine.services.pop().wait(60)
            laptop.program = NEW
            for machine in machines:
                machine.drigs("join", "--program", NEW, f"{limit}{self.new_level}", program=NEW, root=True)
                machine.shell(f"umount -l /run/bin/drigs; cp {NEW} /run/bin/drigs; chmod 755 /run/bin/drigs")
            a, b, c = machines
            for machine in a, b:
                machine.start("join", until="starting")
            wait_for("two controllers to reach the floor", lambda: level(laptop) == previous_release.LEVEL, interval=1)
            c.start("join", until="starting")
            wait_for("the new program's level", lambda: level(laptop) == self.new_level, timeout=600, interval=1)
            laptop.wait_for_roles(a="voter", b="voter", c="voter")
            self.finish_jobs(machines, laptop, running)
            laptop.check_data(job)

    def test_power_cuts(self):
        self.each(self.cut, [(names, seed) for seed in range(FIRST, LAST + 1) for names in LABS])

    def test_a_program_that_crashes_after_ten_seconds(self):
        self.each(self.crash_early, [(names,) for names in LABS])

    def test_a_program_that_crashes_after_ten_minutes(self):
        self.each(self.crash_late, [(names,) for names in LABS])

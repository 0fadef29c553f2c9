"""A machine that has missed a rebuild returns, and one whose data was moved leaves."""

import shutil
import subprocess

from drigs_testing import wait_for
from drigs_testing.machines import DIR, Machine, MachinesTest
from drigs_testing.paths import ROOT

# At SIGTERM, this controller first accepts one more request.
LATE_WRITER = """#!/bin/bash
[ "$1" = controller ] && [ ! -e /var/tmp/late ] || exec /run/bin/drigs "$@"
/run/bin/drigs "$@" &
trap '/run/bin/drigs -H 10.78.0.1:7070 queue set late && touch /var/tmp/late; kill $!' TERM
wait; wait
"""


def python(machine: Machine) -> subprocess.CompletedProcess[str]:
    shutil.copytree(ROOT / "python/drigs", machine.disk / "tmp/drigs", dirs_exist_ok=True)
    code = "import drigs; drigs.Client(timeout=1).submit(['true'], working_dir='/')"
    return machine.run("env", "PYTHONPATH=/var/tmp", "python3", "-c", code, check=False)


class Returns(MachinesTest):
    def recover_without(self, voter: Machine, copy: Machine) -> None:
        voter.cut_power()
        copy.cut_power()
        copy.boot()
        copy.start("init", "--recover", "--yes")

    def start_unplugged(self, machine: Machine) -> None:
        machine.boot()
        machine.unplug()
        machine.start("join", until="leader changed")

    def test_it_asks_first_and_its_uploads_do_not_count(self) -> None:
        a, b = self.lab("ab")
        a.wait_for_roles(a="voter", b="copy")
        queued = a.submit("--empty-dir", "--begin=now+15s", "--exclude=b", "--artifacts=out", "--", "touch", "out")
        self.recover_without(a, b)
        b.drigs("queue", "set", "new")
        self.start_unplugged(a)
        self.assertIn("whether the lab was rebuilt", a.error("--deadline=15s", "queue", "set", "old"))
        a.wait_for_state(queued, "COMPLETED")
        waiting = a.log.read_text().split("asking the other machines whether the lab was rebuilt\n")[-1]
        self.assertNotIn("attempt", waiting.split("going on without")[0])
        a.plug_in()
        b.wait_for_roles(a="copy", b="voter")
        self.assertIn("new", a.drigs("queue", "list").stdout)

    def test_a_write_during_the_stop_is_not_set_aside(self) -> None:
        a, b = self.lab("ab")
        a.wait_for_roles(a="voter", b="copy")
        installed = a.dir / "programs" / a.machines()["a"]["program"] / "drigs"
        self.recover_without(a, b)
        installed.write_text(LATE_WRITER)
        self.start_unplugged(a)
        a.wait_for_roles(a="voter")
        a.plug_in()
        wait_for("the late write", (a.disk / "tmp/late").exists)
        a.wait_for_roles(a="voter", b="copy")
        self.assertIn("late", a.drigs("queue", "list").stdout)

    def test_a_login_does_not_go_back_in_silence(self) -> None:
        a, b = self.lab("ab")
        a.wait_for_roles(a="voter", b="copy")
        bob, eve = a.add_user("bob"), a.add_user("eve")
        # A read-only login keeps the old cluster's address first.
        for laptop in (bob, eve):
            laptop.run("chmod", "400", ".config/drigs/config.yaml")
        old = a.json("cluster", "status")["cluster_id"]
        self.recover_without(a, b)
        bob.submit("--", "true")
        self.assertEqual(python(eve).stderr, "")
        b.cut_power()
        a.power_on()
        a.wait_for_roles(a="voter")
        for laptop in (bob, eve):
            self.assertIn("you have used the newer cluster", laptop.error("submit", "--", "true"))
            self.assertIn("you have used the newer cluster", python(laptop).stderr)
        self.assertEqual(a.json("status")["jobs_submitted"], 0)

        a.drigs("queue", "set", "old")
        b.power_on()
        a.wait_for_problem("lineage", "b")
        wait_for("writes", lambda: bob.drigs("secret", "set", "KEY", input="text", check=False).returncode == 0)
        self.assertGreater(bob.submit("--files=code", "--", "true"), 1_000_000)
        b.drigs("-H", f"{b.host}:7070", "cluster", "choose", old, "--yes")
        a.wait_for_roles(a="voter", b="copy")
        self.assertIn("has given way", bob.drigs("queue", "list").stderr)
        self.assertIn("has given way", python(eve).stderr)
        self.assertEqual((python(bob).stderr, eve.drigs("queue", "list").stderr), ("", ""))

    def test_what_a_moved_machine_leaves_can_be_restored(self) -> None:
        (a,) = self.lab("a")
        job = a.store_data()
        wait_for("the worker to be idle", lambda: not list(a.dir.glob("worker/attempts/*.*.*")))
        a.cut_power()
        a.boot()
        a.shell(f"cp -a {DIR} /var/lib/large; rm -r {DIR}; ln -s large {DIR}")
        a.start("join", until="was copied or moved")
        self.assertRegex(a.drigs("leave", root=True).stderr, "kept .*/controller,")
        (archive,) = a.dir.iterdir()
        a.start("init", f"--restore={DIR}/{archive.name}", "--yes", "--name=again")
        wait_for("the old worker to go", lambda: a.drigs("worker", "delete", "a", "--yes", check=False).returncode == 0, interval=1)
        a.check_data(job)

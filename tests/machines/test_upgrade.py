"""An upgrade is reversible until it is committed, and every machine gets it. `extended/test_upgrade_faults.py` starts from a release."""

import json
import re

from drigs_testing import previous_release, wait_for
from drigs_testing.machines import DIR, MachinesTest


class Upgrade(MachinesTest):
    def test_a_machine_without_root_is_upgraded_only_after_a_choice_of_whose_jobs_it_takes(self):
        a = self.network.add("a")
        a.init(root=False)
        ann = a.add_user("ann")
        a.drigs("run", "--", "true")
        job = ann.submit("--", "true")
        self.assertIn("personal, and takes only the jobs of its owner", ann.drigs("explain", job).stdout)

        # The previous release stored no choice.
        (path,) = a.disk.glob("lib/home/pat/.local/state/drigs/**/machine.json")
        settings = json.loads(path.read_text())
        del settings["worker_env"]["DRIGS_OWNER"]
        path.write_text(json.dumps(settings))
        old, program = a.machines()["a"]["program"], a.release("new")
        for command in ["cluster", "upgrade", program], ["join", "--program", program]:
            self.assertRegex(a.error(*command), "a has no root, so choose .*DRIGS_OWNER=pat.*DRIGS_RUN_AS=agent")
        self.assertEqual(a.machines()["a"]["program"], old)
        self.assertIn("everyone's jobs run as pat", a.drigs("join", "--worker-env=DRIGS_RUN_AS=agent").stderr)
        ann.wait_for_state(job, "COMPLETED")
        a.drigs("machine", "check", "--dir", f"/var/{path.parent.relative_to(a.disk)}")

    def test_a_crashing_program_is_undone_and_a_good_one_reaches_a_machine_that_was_off(self):
        a = self.network.add("a")
        level = int(re.search(r"feature level (\d+)", a.drigs("--version").stdout)[1])
        line = a.init(f"--controller-env=DRIGS_MAX_FEATURE_LEVEL={previous_release.LEVEL}")
        b = self.network.add("b")
        b.start("join", line)
        a.wait_for_roles(a="voter", b="copy")
        job, old = a.store_data(), a.machines()["a"]["program"]
        b.cut_power()
        wait_for("b to be offline", lambda: not a.machines()["b"]["online"], interval=1)

        # This program passes its trial, and then crashes.
        error = a.error("cluster", "upgrade", a.release("late-crash", "alarm(25)"), timeout=900)
        self.assertRegex(error, "(?s)skipping b: offline.*rolled back, because with the new program the controller keeps exiting")
        a.wait_for_roles(a="voter")
        self.assertEqual((a.machines()["a"]["program"], a.json("cluster", "status")["feature_level"]), (old, previous_release.LEVEL))

        self.assertIn("the upgrade is committed", a.drigs("cluster", "upgrade", a.release("good"), timeout=900).stderr)
        wait_for("the level to rise", lambda: a.query("cluster", "status").get("feature_level") == level)
        new = a.machines()["a"]["program"]
        self.assertTrue((a.dir / "programs" / old / "drigs").exists())
        self.assertEqual(a.http_status(f"{a.host}:7070/programs/{old}"), 200, "an earlier install line still works")
        self.assertIn(f"/programs/{new}", a.json("cluster", "invite")["install"])
        b.power_on()
        wait_for("b to get the program", lambda: a.machines().get("b", {}).get("program") == new, interval=1)
        a.wait_for_roles(a="voter", b="copy")

        self.assertIn("returned to the previous program", a.error("join", "--program", a.release("broken", "return 1"), root=True))
        self.assertIn(new, a.shell(f"readlink {DIR}/drigs"))

        # Without its program's controller, the lab has no quorum to order a repair.
        a.cut_power()
        (a.dir / "programs" / new / "drigs").write_bytes((a.disk / "tmp/broken").read_bytes())
        a.power_on()
        wait_for("the remedy", lambda: "`sudo drigs join --program`" in a.log.read_text().split("starting a")[-1])
        (a.disk / "tmp/page").write_text("<html>")
        self.assertIn("nothing was changed", a.error("join", "--program=/var/tmp/page", root=True))
        self.assertIn("returned to the previous program", a.error("join", "--program", a.release("also-broken", "return 1"), root=True))
        a.drigs("join", "--program", a.release("corrected"), root=True)
        a.wait_for_roles(a="voter", b="copy")
        self.assertNotIn(new, a.shell(f"readlink {DIR}/drigs"))
        a.check_data(job)

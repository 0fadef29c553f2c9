"""When two lineages of a lab meet, one goes on, and the other's data is set aside."""

import shutil
from datetime import UTC, datetime

from drigs_testing import wait_for
from drigs_testing.machines import MachinesTest


class Lineage(MachinesTest):
    def test_a_used_voter_wins_over_an_unused_recovery_and_machines_follow_two_restores(self):
        a, b = self.lab("ab", "--backup-every=15s")
        a.wait_for_roles(a="voter", b="copy")
        first = a.json("cluster", "status")["cluster_id"]
        b.cut_power()
        job, stored_at = a.store_data(), datetime.now(UTC).isoformat()
        running = a.submit("--empty-dir", "--exclude=b", "--", "sleep", 3600)
        a.wait_for_state(running, "RUNNING")
        b.boot()
        b.unplug()
        refused = b.answer("no\n", "init", "--recover", "--foreground")
        self.assertRegex(refused, r"(?s)state ends at .* ago.*did not answer: a \(10.78.0.1:7070\).*nothing was changed")
        self.assertIn("pass --yes", b.error("init", "--recover", "--foreground", root=True))
        b.start("init", "--recover", "--yes")
        self.assertNotEqual(b.json("cluster", "status")["cluster_id"], first)
        wait_for("a backup", lambda: (a.machines()["a"]["backup_at"] or "") > stored_at, interval=1)
        a.drigs("queue", "set", "later")
        shutil.copytree(max(a.dir.glob("backups/2*")), b.disk / "tmp/backup")
        b.plug_in()
        wait_for("b to give way", lambda: list(b.dir.glob("set-aside/*/controller")))
        a.wait_for_roles(a="voter", b="copy")
        (aside,) = b.dir.glob("set-aside/*/controller/log.db")
        a.wait_for_status("b: the jobs, secrets and job data")
        cause = a.wait_for_problem("lineage", "b")["cause"]
        self.assertRegex(cause, f"set aside in /var/lib/drigs/set-aside/{aside.parts[-3]}/controller, because nobody used")
        self.assertIn(cause, b.log.read_text())
        self.assertEqual(a.json("cluster", "status")["cluster_id"], first)
        self.assertEqual((a.state(running), a.json("inspect", f"{running}.0")["attempt"]), ("RUNNING", 1))
        a.check_data(job)
        self.assertIn(f"has given way to cluster {first}", b.drigs("queue", "list").stderr)
        self.assertEqual(b.drigs("queue", "list").stderr, "")

        (listed,) = a.json("cluster", "set-aside", "list")
        self.assertEqual((listed["machine"], listed["note"]), ("b", cause))
        delete = ["cluster", "set-aside", "delete", "b"]
        self.assertIn("no set-aside directory", a.error(*delete, "controller", "--yes"))
        self.assertRegex(a.error(*delete, listed["name"], input=""), "(?s)on b holds .*pass --yes")
        self.assertTrue(aside.exists())
        a.drigs(*delete, listed["name"], "--yes")
        self.assertEqual(list(b.dir.glob("set-aside/*")), [])

        # Both restores give out the same job ids, and a keeps running as a majority of its own.
        for text in ("first", "second"):
            b.cut_power()
            b.boot()
            b.unplug()
            b.start("init", "--restore=/var/tmp/backup", "--yes")
            b.plug_in()
            b.wait_for_roles(a="copy", b="voter")
            new = b.submit("--empty-dir", "--exclude=b", "--", "echo", text)
            b.wait_for_state(new, "COMPLETED")
            self.assertEqual((new, b.drigs("logs", new).stdout), (1_000_001, f"{text}\n"))
            b.check_data(job)
        b.wait_for_status("a: the jobs, secrets and job data .* because the lab was rebuilt")
        self.assertEqual(len(list(a.dir.glob("set-aside/*/controller/log.db"))), 2)

"""The current program on the machine directory and the daily backup of a release. `tests/releases/README.md` describes them."""

import json
import shutil
import unittest

from drigs_testing import ROOT, wait_for
from drigs_testing.machines import DIR, Machine, MachinesTest

MODEL = "".join(f"{it}\n" for it in range(1, 100_001))
ANN = {"HOME": "/var/lib/home/pat/ann"}


class BackupTests:
    """The test for every release that has a `daily-backup.tar.gz`. A subclass names the release's `commit`."""

    commit: str

    def check_backup(self, machine):
        """Checks what only this release stored in `daily-backup.tar.gz`."""

    def unpack(self, machine, archive, directory):
        """Unpacks on the machine, so that the files get the ids that their owners have there."""
        shutil.copy(ROOT / "tests/releases" / self.commit / archive, machine.disk / "tmp")
        machine.shell(f"tar xzf /var/tmp/{archive} -C {directory}")

    def check_jobs(self, machine):
        """Checks the jobs that both files have. Job 3 is held, and needs three datasets, a secret and a setup command."""
        self.assertEqual(machine.drigs("cp", "1:out/model", "-").stdout, MODEL)
        self.assertRegex(machine.drigs("results", 2, "--sort=loss", "-o", "csv").stdout.splitlines()[1], r"^2\.1,0\.1,0\.1,")
        self.assertIn("tiny", machine.drigs("services").stdout)
        machine.drigs("release", 3)
        machine.wait_for_state(3, "COMPLETED")
        self.assertEqual(machine.drigs("logs", 3).stdout.splitlines()[-1], "103007 13")

    def test_a_released_daily_backup_restores(self):
        # The new machine has the address of the lost one, which is in ann's login.
        a = self.network.add("gpu2")
        a.shell("ip addr add 10.77.9.1/32 dev lo")
        self.unpack(a, "daily-backup.tar.gz", "/var/tmp")
        a.start("init", "--restore=/var/tmp/daily", "--address=10.77.9.1")
        wait_for("the lost worker to be forgotten", lambda: a.drigs("worker", "delete", "gpu1", "--yes", check=False).returncode == 0)
        self.check_jobs(a)
        a.run("mkdir", ANN["HOME"])
        a.drigs("login", (a.disk / "tmp/ann-login").read_text().strip(), env=ANN)
        self.assertEqual(a.json("whoami", env=ANN)["user"], "ann")
        self.check_backup(a)


class MachineTests(BackupTests):
    """The tests for a release that also has a `machine.tar.gz`. A subclass names the job that was running there."""

    running_job: int

    def check_machine(self, machine):
        """Checks what only this release stored in `machine.tar.gz`."""

    def replace_directory(self, machine):
        """Gives a machine that is off the release's directory, with the machine's own program in place of the release's."""
        current = json.loads((machine.dir / "state.json").read_text())["program"]
        machine.boot()
        machine.shell(f"mv {DIR}/programs /var/tmp; rm -r {DIR} /var/lib/home/pat/.config")
        self.unpack(machine, "machine.tar.gz", "/var/lib")
        released = json.loads((machine.dir / "state.json").read_text())["program"]
        machine.shell(f"mv /var/tmp/programs {DIR}; ln -sfn {DIR}/programs/{current}/drigs {DIR}/drigs")
        machine.shell(f"sed -i s/{released}/{current}/ {DIR}/state.json {DIR}/*-launch.json")

    def test_a_released_machine_directory_starts_and_takes_a_new_machine(self):
        # A cluster of its own gives the machine its accounts and its program.
        (a,) = self.lab("a")
        a.cut_power()
        self.replace_directory(a)
        backups = set(a.dir.glob("backups/2*"))
        a.start("join", until="starting")
        a.wait_for_roles(a="voter")

        self.assertEqual(a.json("whoami")["user"], "pat")
        self.assertIn("fair-share", a.drigs("policy").stdout)
        self.check_jobs(a)
        # This file is no artifact, so it comes from the job's directory on the worker.
        self.assertIn("seq 100000", a.drigs("cp", "1:train.sh", "-").stdout)
        # Job 5 is ann's. The job that was running when the machine was killed ends in its second attempt.
        self.assertEqual([it["job_id"] for it in a.json("jobs", "-a", "--me", env=ANN)], [5])
        self.assertEqual(a.drigs("cp", "5:note", "-", env=ANN).stdout, "private\n")
        a.error("cp", "1:out/model", "-", env=ANN)
        a.drigs("run", "--secret", "KEY", "--", "sh", "-c", 'test "$KEY" = "open sesame"', env=ANN)
        a.wait_for_state(self.running_job, "COMPLETED")
        self.assertEqual(a.json("inspect", self.running_job)["task_list"][0]["attempt"], 2)
        a.drigs("run", "-l", "disk=nvme", "--", "true")
        self.assertTrue(backups and backups <= set(a.dir.glob("backups/2*")))
        self.check_machine(a)

        self.network.add("b").start("join", a.invite())
        a.wait_for_roles(a="voter", b="copy")


def check_snapshot_and_project(test: unittest.TestCase, machine: Machine) -> None:
    test.assertRegex(machine.drigs("results", 5, "-o", "csv").stdout, r"eval\.f1,loss.*\n5\.0,0\.75,NaN,")
    # Job 6 failed after a snapshot, from which its next attempt gets the artifact. Job 7 has a project's options.
    machine.drigs("requeue", 6)
    machine.wait_for_state(6, "COMPLETED")
    test.assertEqual(machine.drigs("cp", "6:out/log", "-").stdout, "step\nstep\n")
    test.assertEqual(machine.json("inspect", 7)["spec"]["project"]["environment"]["with"], ["six"])


def check_shared_run(test: unittest.TestCase, machine: Machine, job: int) -> None:
    """Checks a job with a curve that ann may read. The next job is held, and continues it."""
    test.assertEqual(machine.json("results", job, "--curves", env=ANN)[0]["curves"][0]["steps"], [1, 2, 3])
    machine.drigs("release", job + 1)
    machine.wait_for_state(job + 1, "COMPLETED")
    test.assertEqual(machine.json("results", job + 1, "--curves")[0]["curves"][0]["steps"], [1, 2, 3, 4, 5, 6])
    test.assertEqual(machine.drigs("cp", "--checkpoint", f"{job + 1}:step-6.txt", "-").stdout, "6\n")


class Release9a5ebef8(MachineTests, MachinesTest):
    commit, running_job = "9a5ebef8", 6


class Release2d8b398e(MachineTests, MachinesTest):
    commit, running_job = "2d8b398e", 1_000_001
    cluster_id = "3ed32d63-504c-4c9d-a2c7-1afd222a140a"

    def check_machine(self, machine):
        self.assertTrue(machine.json("settings")["protection"])
        self.assertEqual(machine.json("inspect", 6)["user"], "bob (removed)")
        # The cluster was restored once. Its lineage continues, and the data that the restore replaced stays.
        lineage = json.loads((machine.dir / "controller-config/lineage.json").read_text())["current"]
        self.assertEqual((lineage["cluster_id"], lineage["rebuilds"]), (self.cluster_id, 1))
        self.assertEqual(machine.json("cluster", "status")["cluster_id"], self.cluster_id)
        self.assertEqual(len(list(machine.dir.glob("set-aside/*/controller/log.db"))), 1)

    def check_backup(self, machine):
        check_snapshot_and_project(self, machine)


class Release9044bca7(Release2d8b398e):
    commit, cluster_id = "9044bca7", "01980ea4-0dca-4d79-9ed7-13afc36a7147"

    def check_machine(self, machine: Machine) -> None:
        super().check_machine(machine)
        check_shared_run(self, machine, 7)
        # Eve's login was revoked after the backup from which the cluster was restored.
        self.assertIn("no longer accepts your login", machine.error("whoami", env={"HOME": "/var/lib/home/pat/eve"}))

    def check_backup(self, machine: Machine) -> None:
        super().check_backup(machine)
        check_shared_run(self, machine, 8)


class ReleaseCc2165c3(BackupTests, MachinesTest):
    commit = "cc2165c3"

    def check_backup(self, machine: Machine) -> None:
        check_snapshot_and_project(self, machine)
        check_shared_run(self, machine, 8)
        # Job 11 continues the stored output files of job 10. Job 12 failed after a snapshot of its whole directory.
        machine.drigs("release", 11)
        machine.drigs("requeue", 12)
        for job, path in (11, "out/latest"), (12, "out/log"):
            machine.wait_for_state(job, "COMPLETED")
            self.assertEqual(machine.drigs("cp", f"{job}:{path}", "-").stdout, "step\nstep\n")

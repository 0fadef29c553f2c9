"""What users see of a worker whose disk fails, or that cannot pause a job. `test_failing_machines.py` has the moves."""

import time

from cluster import ClusterTest
from drigs_testing import wait_for
from loop_disk import hung, loop_disk, make_read_only

UNTIL_STOP = 'echo started; until [ -e "$0" ]; do sleep 0.1; done; echo loss is NaN; exit 3'


class BrokenWorkers(ClusterTest):
    options = {"workers": 1}

    def add_worker_on_disk(self):
        disk = self.cluster.enter_context(loop_disk())
        worker = self.cluster.add_worker(["--cpus", "4"], start=False)
        worker.data = disk / "data"
        worker.start()
        self.addCleanup(worker.destroy)
        self.cluster.wait_for_worker(worker)
        return worker, disk

    def view(self, worker):
        return next(it for it in self.cluster.json("workers") if it["name"] == worker.name)

    def wait_for_status(self, worker, status):
        return wait_for(f"{worker.name} to be {status}", lambda: (view := self.view(worker))["state"] == status and view)

    def test_jobs_on_a_read_only_disk_finish_and_obey_a_new_leader(self):
        """kubernetes/kubernetes#99126: a node with a read-only disk stayed ready."""
        cluster = self.cluster
        worker, disk = self.add_worker_on_disk()
        stop, began = worker.dir / "stop", time.monotonic()
        jobs = [cluster.submit("-l", f"worker={worker.name}", "-t", "1h", "--", "sh", "-c", UNTIL_STOP, stop) for _ in range(3)]
        for job in jobs:
            cluster.wait_for_output(job, "started")
        cancelled, shortened, failing = jobs
        make_read_only(disk)
        self.assertIn("Read-only file system", self.wait_for_status(worker, "UNHEALTHY")["reason"])
        cluster.drigs("cluster", "transfer-leader")

        cluster.drigs("cancel", cancelled)
        cluster.wait_for_state(cancelled, "CANCELLED")

        def shorten():
            # A new limit must be longer than the time for which the job has run.
            return cluster.drigs("update", shortened, "-t", f"{int(time.monotonic() - began) + 2}s", check=False).returncode == 0

        wait_for("the update", shorten)
        cluster.wait_for_state(shortened, "FAILED")
        self.assertIn("TIMEOUT", cluster.drigs("inspect", shortened).stdout)
        stop.touch()
        cluster.wait_for_state(failing, "FAILED")
        self.assertIn("FAILED (EXIT 3)", cluster.drigs("inspect", failing).stdout)
        self.assertIn("loss is NaN", cluster.drigs("explain", failing).stdout)

    def test_hung_disk_is_named_and_the_worker_recovers(self):
        """kubernetes/kubernetes#73224: a node stayed ready after its disk had stopped working."""
        worker, disk = self.add_worker_on_disk()
        with hung(disk):
            self.assertIn("hangs", self.wait_for_status(worker, "UNHEALTHY")["reason"])
        self.wait_for_status(worker, "READY")
        self.cluster.wait_for_state(self.cluster.submit("-l", f"worker={worker.name}", "--", "true"), "COMPLETED")

    def test_full_disk_is_noticed_without_a_job(self):
        """kubernetes/kubernetes#47526: a node without disk space was ready."""
        worker = self.cluster.add_worker(start=False)
        worker.shell(f"mkdir {worker.data}; mount -t tmpfs -o size=4m small {worker.data}")
        worker.start()
        self.addCleanup(worker.destroy)
        self.cluster.wait_for_worker(worker)
        worker.shell(f"cat /dev/zero >{worker.data}/filler 2>/dev/null || true")
        self.assertRegex(self.wait_for_status(worker, "UNHEALTHY")["reason"], "No space left|free, and jobs need")
        worker.shell(f"rm {worker.data}/filler")
        self.wait_for_status(worker, "READY")

    def test_job_with_a_process_of_another_user_is_not_moved_early(self):
        cluster = self.cluster
        spare = cluster.add_worker(["--label", "sudo=yes"])
        worker = cluster.add_worker(["--label", "sudo=yes"], start=False)
        self.addCleanup(spare.destroy)
        self.addCleanup(worker.destroy)
        worker.shell("mount -t tmpfs none /sys/fs/cgroup")
        # Without CAP_KILL, root may signal only its own processes, like any other user.
        prefix, worker.prefix = worker.prefix, [*worker.prefix, "setpriv", "--bounding-set", "-kill"]
        worker.start()
        worker.prefix = prefix
        cluster.wait_for_worker(worker)
        cluster.drigs("worker", "drain", spare.name)
        plain = cluster.submit("-l", "sudo=yes", "--", "sleep", "600")
        foreign = cluster.submit("-l", "sudo=yes", "--", "sh", "-c", "setpriv --reuid 65534 sleep 600; true")
        cluster.wait_for_output(foreign, "this job cannot be paused")
        cluster.wait_for_state(plain, "RUNNING")
        # This job's result follows the report about the first.
        cluster.wait_for_state(cluster.submit("-l", "sudo=yes", "--", "true"), "COMPLETED")
        cluster.drigs("worker", "resume", spare.name)
        worker.kill()
        cluster.wait_for_state(foreign, "RECOVERING")
        explained = [" ".join(cluster.drigs("explain", job).stdout.split()) for job in (plain, foreign)]
        self.assertEqual(["task fails over after" in it for it in explained], [True, False], explained)

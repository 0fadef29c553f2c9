"""A worker with a new data directory ends the jobs that an earlier worker left at that path, and no others."""

import shutil

from cluster import ClusterTest
from drigs_testing import wait_for

UNTIL_STOP = 'echo started $$; until [ -e "$0" ]; do sleep 0.1; done'


class LeftoverJobs(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def start_job(self, worker):
        job = self.cluster.submit("-l", f"worker={worker.name}", "--", "sh", "-c", UNTIL_STOP, worker.dir / "stop")
        self.cluster.wait_for_output(job, "started")
        return job

    def add_worker_with_private_disk(self):
        """As in containers with the host's pids, all such workers have another directory at the same path."""
        worker = self.cluster.add_worker(start=False)
        worker.data = self.cluster.dir / "same-path"
        worker.shell(f"mkdir {worker.data} {worker.dir}/disk; mount --bind {worker.dir}/disk {worker.data}")
        # Containers do not share a cgroup.
        worker.shell("mount -t tmpfs none /sys/fs/cgroup")
        worker.start()
        self.cluster.wait_for_worker(worker)
        return worker

    def test_the_jobs_of_another_directory_at_the_same_path_go_on(self):
        first = self.add_worker_with_private_disk()
        job = self.start_job(first)
        self.add_worker_with_private_disk()
        (first.dir / "stop").touch()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.cluster.json("inspect", job)["task_list"][0]["attempt"], 1)

    def test_the_jobs_of_a_deleted_directory_are_ended(self):
        worker = self.cluster.add_worker()
        pid = int(self.cluster.drigs("logs", self.start_job(worker)).stdout.split()[-1])
        worker.kill()
        shutil.rmtree(worker.data)
        self.assertIn(pid, worker.pids())
        worker.start()
        wait_for("the job's end", lambda: pid not in worker.pids())

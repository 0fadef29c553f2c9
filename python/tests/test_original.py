"""Programs that were written for DRIGS 0.1."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from drigs_testing import wait_for
from local import controller

import drigs

#: As the README of 0.1.0 prints it.
QUICKSTART = """
import drigs

# Initialize Local Controller & Resource Manager
controller = drigs.LocalController(
    scheduler=drigs.TopologyAwareScheduler(),
    backend=drigs.NativeProcessBackend()
)

# Define a GPU Workload Spec
spec = drigs.WorkloadSpec(
    name="resnet50-training",
    command="python3 train.py --batch-size 64",
    resources=drigs.ResourceRequirements(gpus=2, cpus=4, memory_bytes=8 * 1024**3)
)

# Submit & Schedule Job
job_id = controller.submit_job(spec)
print(f"Submitted Job ID: {job_id}")
"""
TRAIN = 'import os, sys\nopen("trained", "w").write(" ".join(sys.argv[1:]) + os.environ["CUDA_VISIBLE_DEVICES"])\n'
#: The controller reports only a job that it had to wait for, so the job starts its work when that wait begins.
SIGNAL_WAIT = """
import drigs
def wait(self, job, original=drigs.LocalController.wait):
    open("awaited", "w").close()
    return original(self, job)
drigs.LocalController.wait = wait
"""
AWAIT_SIGNAL = 'import os, time\nwhile not os.path.exists("awaited"): time.sleep(0.01)\nos.remove("awaited")\n'


class Original(unittest.TestCase):
    def run_in(self, directory: str, program: str) -> subprocess.CompletedProcess[str]:
        env = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": directory}
        return subprocess.run([sys.executable, "-c", program], cwd=directory, env=env, capture_output=True, text=True)

    def test_the_quickstart_runs_as_printed(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "train.py").write_text(AWAIT_SIGNAL + TRAIN)
            done = self.run_in(directory, SIGNAL_WAIT + QUICKSTART)
            self.assertEqual(done.stdout, "Submitted Job ID: 1\n", done.stderr)
            self.assertIn("job 1 (resnet50-training) is COMPLETED", done.stderr)
            self.assertIn("--batch-size 64", Path(directory, "trained").read_text())
            self.assertEqual(sorted(os.listdir(directory)), ["train.py", "trained"], "nothing else is left")

    def test_the_server_ends_with_its_program_however_that_ends(self) -> None:
        program = "import drigs, os; it = drigs.LocalController(); it.submit('sleep 600'); print(it.environment['DRIGS_URL']); "
        program += "import sys; sys.stdout.flush(); os.kill(os.getpid(), 9)"
        with tempfile.TemporaryDirectory() as directory:
            url = self.run_in(directory, program).stdout.strip()
            wait_for(lambda: f"the removal of {os.listdir(directory)}", lambda: not os.listdir(directory))
            with self.assertRaises(drigs.Unreachable):
                drigs.Client(url, timeout=0).status()

    def test_a_controller_that_can_not_start_leaves_nothing(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            with mock.patch.dict(os.environ, DRIGS_BIN="/nowhere/drigs"):
                done = self.run_in(directory, "import drigs; drigs.LocalController()")
            self.assertRegex(done.stderr, "DrigsError: `drigs server` failed to start: .*/nowhere/drigs: not found")
            self.assertEqual(os.listdir(directory), [])

    def test_what_a_given_directory_knows_is_there_the_next_time(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            # What is said of another cluster is not meant for this one.
            with mock.patch.dict(os.environ, DRIGS_TOKEN_FILE="/nowhere"), drigs.LocalController(data_dir=directory) as first:
                job = first.submit_job({"name": "first", "execution": {"entrypoint": ["true"]}})
            with drigs.LocalController(data_dir=directory) as second:
                self.assertEqual(second.get_job_status(job), drigs.JobStatus.COMPLETED)

    def test_the_calls_of_the_controller(self) -> None:
        local = controller()
        job = local.submit_job({"name": "long", "execution": {"entrypoint": "sleep 600"}}, priority=5, job_name="longer")
        self.assertEqual((job.name, job.priority, job.id), ("longer", 5, str(job)))
        self.assertGreaterEqual(local.step(), 1)
        self.assertTrue(local.cancel_job(job.id))
        local.wait(job)
        self.assertEqual(local.get_job_status(job.id), drigs.JobStatus.CANCELLED)
        self.assertFalse(local.cancel_job("999999"))
        self.assertIsNone(local.get_job("999999"))

    def test_each_scheduler_is_a_policy_of_the_cluster(self) -> None:
        schedulers = [
            drigs.FIFOScheduler(),
            drigs.PriorityScheduler(),
            drigs.FirstFitScheduler(),
            drigs.BestFitScheduler(),
            drigs.BinPackScheduler(),
            drigs.MemoryAwareScheduler(),
            drigs.TopologyAwareScheduler(),
            drigs.DRFScheduler(),
            drigs.GangScheduler(),
            drigs.GangScheduler(drigs.BestFitScheduler()),
        ]
        for scheduler in schedulers:
            controller().set_scheduler(scheduler)

    def test_a_backend_says_how_jobs_run_that_do_not(self) -> None:
        job = {"execution": {"entrypoint": "true"}}
        self.assertEqual(drigs.NativeProcessBackend().laid_under(job), job)
        ranks = drigs.DistributedBackend().laid_under(job)
        self.assertEqual(ranks["execution"], {"backend": "distributed", "entrypoint": "true"})
        image = drigs.DockerBackend("pytorch").laid_under({**job, "runtime": {"container_image": "own"}})
        self.assertEqual(image["runtime"], {"container_image": "own"})

    def test_the_version_is_that_of_the_program(self) -> None:
        said = subprocess.run([sys.executable, "-m", "drigs", "--version"], capture_output=True, text=True, check=True)
        self.assertEqual(said.stdout.split()[1], drigs.__version__)

    def test_import_paths(self) -> None:
        for path, name in {
            "drigs.core.models": "JobStatus",
            "drigs.core": "parse_memory_bytes",
            "drigs.core.queue": "AdmissionError",
            "drigs.scheduler": "GangScheduler",
            "drigs.scheduler.memory_aware": "MemoryAwareScheduler",
            "drigs.hardware.cuda": "CUDABackend",
            "drigs.execution.native": "NativeProcessBackend",
            "drigs.workers.agent": "WorkerAgent",
        }.items():
            self.assertTrue(getattr(importlib.import_module(path), name))
        self.assertEqual(drigs.core.spec.parse_memory_bytes("16GB"), 16 << 30)  # type: ignore[attr-defined]

    def test_what_is_gone_says_what_to_use(self) -> None:
        with self.assertRaisesRegex(NotImplementedError, r"JobQueue was removed after DRIGS 0.1; .*Client.jobs"):
            drigs.JobQueue()

    def test_orphans_are_swept_by_the_worker(self) -> None:
        controller()
        self.assertEqual(drigs.hardware.cuda.CUDABackend().cleanup_orphan_processes(), [])  # type: ignore[attr-defined]


if __name__ == "__main__":
    unittest.main()

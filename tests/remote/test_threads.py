"""The threads of a GPU job that names no CPUs."""

import importlib
import sys

from cluster import ClusterTest
from drigs_testing import ROOT

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")

SHOW = "echo ${OMP_NUM_THREADS-unset}"


class Threads(ClusterTest):
    options = {"controllers": 1, "workers": 1, "worker_args": ["--gpus", "simulated:4xT4", "--cpus", "32"]}

    def threads(self, job):
        self.cluster.wait_for_state(job, "COMPLETED")
        return {line.split()[-1] for line in self.cluster.drigs("logs", job).stdout.splitlines() if "drigs: " not in line}

    def submit(self, flags, **options):
        return self.cluster.submit(*flags.split(), "--", "sh", "-c", SHOW, **options)

    def test_threads_follow_the_gpus_unless_the_user_decides(self):
        """NVIDIA/enroot#185: one thread slows the CPU work. NVIDIA/enroot#174: named CPUs must still count."""
        cases = {"-G 1": 8, "-G 4": 32, "-G 4 --ranks 4": 8, "--gpu-mem 8G --gpu-sharing": 4, "": 1, "-G 4 -c 1": 1, "-G 4 -c 3": 3}
        cases |= {"-G 4 -e OMP_NUM_THREADS=5": 5}
        jobs = {flags: self.submit(flags) for flags in cases}
        self.assertEqual(self.threads(self.submit("-G 4", env={"OMP_NUM_THREADS": "6"})), {"6"})
        self.assertEqual({flags: self.threads(job) for flags, job in jobs.items()}, {flags: {str(it)} for flags, it in cases.items()})
        self.assertEqual(self.threads(self.cluster.json("rerun", jobs["-G 1"], "-G", 2)["job_id"]), {"16"})
        self.assertEqual(self.threads(self.cluster.json("rerun", jobs["-G 1"], "-c", 1)["job_id"]), {"1"})

    def test_the_request_stays_and_can_be_changed(self):
        submitted = self.cluster.json("submit", "--empty-dir", "-G", 4, "--hold", "--", "sh", "-c", SHOW)
        job = submitted["job_id"]
        self.assertEqual((submitted.get("warnings", []), self.cluster.json("inspect", job)["cpus"]), ([], 1))
        self.cluster.drigs("update", job, "-c", 2)
        self.cluster.drigs("release", job)
        self.assertEqual(self.threads(job), {"2"})

    def test_the_ranks_of_a_launcher_divide_the_threads(self):
        """pytorch/torchtitan#4031"""
        launcher = self.cluster.cwd / "torchrun"
        launcher.write_text(f"#!/bin/sh\n{SHOW}\n")
        launcher.chmod(0o755)
        (self.cluster.cwd / "train.sh").write_text("./torchrun train.py\n")
        for command in ["./torchrun", "train.py"], ["sh", "train.sh"]:
            self.assertEqual(self.threads(self.cluster.submit("-G", 4, "--files", ".", "--", *command)), {"8"})

    def test_slurm_jobs_keep_their_threads(self):
        (self.cluster.cwd / "job.sh").write_text(f"#!/bin/sh\n#SBATCH --gres=gpu:4\n{SHOW}\n")
        self.cluster.drigs("slurm", "sbatch", "--wait", "--chdir=/", "-o", "/dev/null", "-G4", "--wrap", '[ -z "$OMP_NUM_THREADS" ]')
        self.assertEqual(self.threads(self.cluster.submit("job.sh")), {"unset"})

    def test_a_job_from_python(self):
        client = drigs.Client(self.cluster.controllers[0].url, self.cluster.secret)
        for cpus, expected in (None, "16"), (1, "1"):
            self.assertEqual(self.threads(client.submit(["sh", "-c", SHOW], gpus=2, cpus=cpus)), {expected})

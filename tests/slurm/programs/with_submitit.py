"""Runs the scenario that the argument names with submitit, and prints the results as JSON."""

import json
import os
import subprocess
import sys
from pathlib import Path

import submitit
from pause import midway, until


def square(number):
    midway(number)
    print(f"task {number}")
    return number * number, submitit.JobEnvironment().job_id


def place():
    env = submitit.JobEnvironment()
    midway(f"rank-{env.global_rank}")
    return env.global_rank, env.node, env.local_rank, env.num_tasks, env.hostnames, os.environ["CUDA_VISIBLE_DEVICES"]


class Resumable(submitit.helpers.Checkpointable):
    """The first run ends only through submitit's signal handler, which saves `runs` and requeues the job."""

    runs = 0

    def __call__(self, name):
        self.runs += 1
        if self.runs == 1:
            midway(name)
            until(lambda: False)
        return self.runs, os.environ["SLURM_RESTART_COUNT"]


def array():
    executor.update_parameters(slurm_array_parallelism=2, mem_gb=1)
    jobs = executor.map_array(square, range(4))
    executor.update_parameters(nodes=2, tasks_per_node=2, gpus_per_node=2)
    ranks = executor.submit(place)
    results = [job.result() for job in jobs]
    until(lambda: all(job.state == "COMPLETED" for job in jobs))
    return {
        "squares": [value for value, _ in results],
        "ids agree": [job.job_id for job in jobs] == [job_id for _, job_id in results],
        "logs": [f"task {number}\n" in job.stdout() for number, job in enumerate(jobs)],
        "ranks": ranks.results(),
    }


def timeout():
    executor.update_parameters(timeout_min=1, slurm_signal_delay_s=40)
    job = executor.submit(Resumable(), "timeout")
    return job.result(), job.stdout().count("Starting with JobEnvironment")


def requeue():
    jobs = executor.map_array(Resumable(), ["a", "b"])
    until(Path("continue").exists)
    for job in jobs:
        # These signals announce a preemption.
        for name in ("SIGTERM", "USR2"):
            subprocess.run(["scancel", job.job_id, "--signal", name], check=True)
    return [job.result() for job in jobs]


if __name__ == "__main__":
    executor = submitit.AutoExecutor(folder="logs/%j")
    assert executor.cluster == "slurm"
    executor.update_parameters(timeout_min=30)
    print(json.dumps({"array": array, "timeout": timeout, "requeue": requeue}[sys.argv[1]]()))

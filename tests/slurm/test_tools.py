"""submitit and dask-jobqueue from PyPI, each with the leader killed midway."""

import json

from drigs_testing import TOOLS
from harness import NODES
from tool_test import PROGRAMS, ToolTest


class Tools(ToolTest):
    venv = TOOLS / "slurm"

    def submitit(self, scenario, paused):
        return json.loads(self.run_with_failover("python3", PROGRAMS / "with_submitit.py", scenario, paused=paused))

    def test_submitit_runs_an_array_and_a_job_on_two_nodes(self):
        ranks = [[rank, rank // 2, rank % 2, 4, list(NODES), "0,1"] for rank in range(4)]
        expected = {"squares": [0, 1, 4, 9], "ids agree": True, "logs": [True] * 4, "ranks": ranks}
        self.assertEqual(self.submitit("array", paused=6), expected)

    def test_submitit_resumes_a_job_at_its_time_limit(self):
        (runs, restart_count), starts_in_log = self.submitit("timeout", paused=1)
        self.assertEqual((runs, restart_count, starts_in_log), (2, "1", 2))

    def test_submitit_requeues_preempted_array_tasks(self):
        self.assertEqual(self.submitit("requeue", paused=2), [[2, "1"], [2, "1"]])

    def test_dask_scales_up_and_cancels_its_jobs(self):
        result = json.loads(self.run_with_failover("python3", PROGRAMS / "with_dask.py", paused=2))
        self.assertEqual(result["total"], sum(number * number for number in range(20)))
        jobs = self.cluster.out("squeue", "--noheader", "--states=all", "--name=dask-worker", "--format=%i")
        self.assertEqual(len(result["jobs"]), 3)
        self.assertEqual(sorted(jobs.split()), result["jobs"])

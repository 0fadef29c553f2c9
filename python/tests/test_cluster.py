"""The client against a real server: DRIGS_BIN, or the program that cargo built."""

from __future__ import annotations

import asyncio
import time
import unittest
from datetime import datetime, timedelta
from pathlib import Path
from unittest import mock

from local import controller

import drigs
from drigs import JobStatus


class Cluster(unittest.TestCase):
    client: drigs.LocalController

    @classmethod
    def setUpClass(cls) -> None:
        cls.client = controller()

    def test_a_job_runs_where_it_was_submitted(self) -> None:
        job = self.client.submit(["sh", "-c", "pwd; echo $SEED"], name="where", env={"SEED": "7"})
        over = self.client.wait(job)
        self.assertEqual((over.status, over.name), (JobStatus.COMPLETED, "where"))
        self.assertEqual(list(self.client.logs(job)), [str(Path.cwd()), "7"])

    def test_a_waiting_job_is_updated_and_its_cancelled_tasks_requeued(self) -> None:
        job = self.client.submit("true", extra={"array": "0-1", "begin": "now+1h"})
        self.client.cancel(f"{job}.1")
        with self.assertWarnsRegex(UserWarning, "no worker can run this job"):
            self.client.update(job, cpus=99_999, time_limit="2h")
        with self.assertRaisesRegex(drigs.DrigsError, "cannot depend on itself"):
            self.client.update(job, depends_on=[f"afterok:{job}"])
        self.client.update(job, cpus=0.5, begin="now")
        self.assertEqual(self.client.wait(job).status, JobStatus.CANCELLED)
        self.client.requeue(job, status=JobStatus.CANCELLED)
        self.assertEqual(self.client.wait(job).status, JobStatus.COMPLETED)
        self.assertEqual(next(self.client.tasks(job))["attempt"], 1)
        self.assertIn(job, [str(it) for it in self.client.jobs(since="1h")])
        self.assertNotIn(job, [str(it) for it in self.client.jobs(since="2999-01-01")])

    def test_times_can_be_datetimes_and_timedeltas(self) -> None:
        self.addCleanup(time.tzset)
        self.enterContext(mock.patch.dict("os.environ", TZ="PST8"))
        time.tzset()
        job = self.client.submit("true", begin=datetime(2999, 1, 1, 12), time_limit=timedelta(hours=2))
        spec = self.client.job(job).spec
        assert spec is not None
        self.assertEqual((spec.more["begin"], self.client.job(job).time_limit), ("2999-01-01T20:00:00Z", 7200))
        with self.assertWarnsRegex(UserWarning, "has no time zone, so it is UTC"):
            self.client.update(job, begin="2999-01-01T12:00")
        self.client.update(job, begin=timedelta(days=2))
        self.assertEqual(self.client.job(job).status, JobStatus.PENDING)
        self.client.update(job, begin=timedelta(seconds=-1))
        self.client.wait(job, check=True)

    def test_an_admins_names_are_those_of_the_submitting_user(self) -> None:
        jobs = {}
        for user in "ann", "bob":
            with mock.patch("getpass.getuser", return_value=user):
                jobs[user] = self.client.submit("true", name="namesake")
        with mock.patch("getpass.getuser", return_value="ann"):
            self.assertEqual(self.client.wait("namesake").id, jobs["ann"])

    def test_output_is_followed_to_its_end(self) -> None:
        job = self.client.submit("sh -c 'for i in 1 2 3; do echo $i; sleep 0.1; done'")
        self.assertEqual(list(self.client.logs(job, follow=True)), ["1", "2", "3"])

    def test_how_a_job_failed_is_told(self) -> None:
        job = self.client.submit(["sh", "-c", "echo no such data; exit 3"])
        with self.assertRaisesRegex(drigs.JobFailed, "no such data") as raised:
            self.client.wait(job, check=True)
        ended = raised.exception.job.ended
        assert ended is not None
        self.assertEqual(ended.exit_code, 3)

    def test_hold_release_and_cancel(self) -> None:
        job = self.client.submit("sleep 600", extra={"hold": True})
        with self.assertRaises(TimeoutError):
            self.client.wait(job, timeout=0)
        self.assertIn("held", str(self.client.explain(job)).lower())
        self.client.release(job)
        self.client.cancel(job)
        self.assertEqual(self.client.wait(job).status, JobStatus.CANCELLED)

    def test_a_command_is_mapped_over_values(self) -> None:
        values = ["0.1", "it's", "two words"]
        job = self.client.map(["echo", "--lr={}", "end"], values, max_running=2)
        self.assertEqual(self.client.wait(job).status, JobStatus.COMPLETED)
        tasks = [f"{job}.{task['index']}" for task in self.client.tasks(job)]
        printed = sorted(line for task in tasks for line in self.client.logs(task))
        self.assertEqual(printed, sorted(f"--lr={value} end" for value in values))

    def test_a_wrong_job_is_refused_in_the_servers_words(self) -> None:
        with self.assertRaisesRegex(drigs.Invalid, "did you mean `priority`"):
            self.client.submit("true", extra={"prioritty": 1})
        with self.assertRaises(drigs.NotFound):
            self.client.job("999999")

    def test_the_cluster_is_described(self) -> None:
        (worker,) = self.client.workers()
        self.assertEqual(worker.status, drigs.DeviceState.HEALTHY)
        self.assertEqual([gpu.device_id for gpu in self.client.gpus()], ["gpu-0", "gpu-1"])
        self.assertTrue(self.client.status())
        self.assertIsInstance(self.client.queues(), list)

    def test_it_is_told_what_happened_and_who_used_what(self) -> None:
        job = self.client.submit("true", name="told", gpus=1)
        self.client.wait(job)
        self.assertEqual([event["event"] for event in self.client.events(job=job)], ["SUBMITTED", "STARTED", "ENDED", "COMPLETED"])
        (row,) = (row for row in self.client.usage(by="name", since="1h")["rows"] if row["name"] == "told")
        self.assertEqual(row["attempts"], 1)
        (attempt,) = self.client.metrics(job, series=True)["attempts"]
        (row,) = (row for row in self.client.usage(by="job")["rows"] if row["name"] == "told")
        self.assertGreater(attempt["peak_memory_bytes"], 0)
        self.assertEqual(row["peak_memory_bytes"], attempt["peak_memory_bytes"])
        self.assertEqual([queue["queue"] for queue in self.client.share()["queues"]], ["default"])

    def test_utilization_has_the_requested_step(self) -> None:
        self.assertEqual(self.client.utilization(since="7d")["step_seconds"], 900)
        self.assertEqual(self.client.utilization(since="1h", step="5m")["step_seconds"], 300)
        with self.assertRaisesRegex(drigs.Invalid, "whole minutes"):
            self.client.utilization(step="90s")

    def test_cursors_are_as_they_are_described(self) -> None:
        read = self.client._transport.read
        self.client.submit("true")
        self.client.submit("true")
        paths = read("GET", "/openapi.json").said["paths"]
        for path in ("/v1/jobs", "/v1/events"):
            (cursor,) = (it for it in paths[path]["get"]["parameters"] if it["name"] == "cursor")
            self.assertRegex(read("GET", path, query={"limit": 1}).next_cursor or "", cursor["schema"]["pattern"])

    def test_a_spec_comes_back_as_it_was_submitted(self) -> None:
        resources = drigs.ResourceRequirements(gpus=1, gpu_memory_bytes=1 << 30, memory_bytes=64 << 20)
        spec = drigs.WorkloadSpec(name="spec", command=["true"], resources=resources, more={"time_limit": "1h"})
        job = self.client.job(self.client.submit(spec))
        assert job.spec is not None
        self.assertEqual(job.spec.resources, resources)
        self.assertEqual((job.time_limit, self.client.wait(self.client.submit(job.spec)).status), (3600, JobStatus.COMPLETED))

    def test_the_same_without_holding_up_a_loop(self) -> None:
        async def run() -> list[str]:
            client = drigs.AsyncClient(self.client.environment["DRIGS_URL"], self.client.environment["DRIGS_TOKEN"])
            jobs = await asyncio.gather(*(client.submit(["echo", str(n)]) for n in range(3)))
            return [line for job in jobs async for line in client.logs(job, follow=True)]

        self.assertEqual(asyncio.run(run()), ["0", "1", "2"])


if __name__ == "__main__":
    unittest.main()

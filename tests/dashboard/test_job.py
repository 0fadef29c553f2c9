"""The job page's command, timeline, settings and output, against the fake controller."""

from datetime import datetime, timezone
from typing import Any

import fake
from job_case import JobCase


def at(seconds: int) -> str:
    return datetime.fromtimestamp(1_700_000_000 + seconds, timezone.utc).isoformat()


class Job(JobCase):
    def setUp(self) -> None:
        super().setUp()
        self.job["is_array"] = False
        total = dict.fromkeys(["cpu_seconds", "peak_memory_bytes", "peak_vram_bytes", "gpu_utilization_percent"])
        self.report: dict[str, Any] = {"attempts": [], "total": total}
        self.events: list[dict[str, Any]] = []
        self.cluster.responses.update({"/v1/jobs/1.0/metrics": self.report, "/v1/events": self.events})

    def record(self, number: int, start: int, end: int, ending: str, **gpu_seconds: float) -> None:
        attempt, phases = f"1.0.{number}", {"gpu_seconds_by_phase": dict(sorted(gpu_seconds.items()))} if gpu_seconds else {}
        self.report["attempts"].append({"attempt_id": attempt, "worker": "a", "started_at": at(start), "ended_at": at(end), **phases})
        self.report["total"].update(phases)
        self.events.append({"event": "ENDED", "happened_at": at(end), "workers": ["a"], "text": f"{attempt} on a: {ending}"})

    def phases(self) -> list[str]:
        return self.texts(".timeline .legend > span")

    def bars(self) -> list[list[float]]:
        return self.page.run("[...document.querySelectorAll('.track span')].map(({ style }) => [style.left, style.width].map(parseFloat))")

    def test_the_command_comes_first_and_settings_are_folded(self) -> None:
        self.job["spec"]["execution"] = {"entrypoint": ["echo", "it's", "", fake.HOSTILE], "env": {"DRIGS_UMASK": "0022"}}
        self.open([{}])
        self.assertEqual(self.texts(".head + .command"), [f"echo 'it'\\''s' '' '{fake.HOSTILE}'"])
        self.assertEqual(self.texts("h2")[0], "Timeline")
        self.assertNotRegex(self.page.run("document.body.innerText"), "Umask|entrypoint")
        self.page.click("summary")
        self.job.update(name="refreshed", warnings=["new"])
        self.cluster.change()
        self.page.sees("refreshed")
        self.assertRegex(self.page.run("document.body.innerText"), "(?s)Umask.*entrypoint")

    def test_a_shell_entrypoint_has_no_wrapper(self) -> None:
        self.job["spec"]["execution"]["entrypoint"] = ["/bin/sh", "-c", "command -v bash", "sh", "a | b\nc\n", "entrypoint", "x y"]
        self.open([{}])
        self.assertEqual(self.texts(".command"), ["a | b\nc\n(arguments: 'x y')"])

    def test_all_attempts_share_one_axis(self) -> None:
        """apache/airflow#17487, apache/airflow#9633, apache/airflow#33215"""
        self.record(1, 0, 20, f"NODE_LOST: EXIT: {fake.HOSTILE}; will be retried")
        self.record(2, 40, 90, "SUCCESS (exit code 0)", download=20, setup=50, command=50, upload=20)
        self.open([{}])
        self.assertEqual(self.texts(".timeline a, .ending, main img"), ["Attempt 1", "Node lost", "Attempt 2", "Completed"])
        self.assertEqual(self.phases(), ["run 20 s", "download 10 s", "setup 25 s", "command 25 s", "upload 10 s"])
        self.assertEqual(self.bars(), [[0, 20], [30, 10], [40, 25], [65, 25], [90, 10]])
        self.page.sees("Allocated GPU time: download 20 s, setup 50 s, command 50 s, upload 20 s")

    def test_an_attempt_can_last_days_and_upload_without_its_gpus(self) -> None:
        """apache/airflow#811"""
        self.job["spec"]["checkpoint"] = {"sync": True}
        self.record(1, 0, 180_000, "SUCCESS", download=0, setup=0, command=45_000, upload=1)
        self.events[0]["happened_at"] = at(180_600)
        self.open([{"attempt": 1}])
        self.assertEqual(self.phases(), ["command 2 d 2 h", "upload 10 min"])

    def test_times_out_of_order_give_no_negative_phase(self) -> None:
        """apache/airflow#42215"""
        self.open([{"placed_at": at(5), "started_at": at(0), "ended_at": at(30)}])
        self.assertEqual((self.phases(), self.bars()), (["run 30 s"], [[0, 100]]))

    def test_a_running_attempt_grows(self) -> None:
        """apache/airflow#55020"""
        self.open([{"status": "RUNNING", "placed_at": None, "started_at": fake.stamp(1), "ended_at": None, "ended": {"reason": "TIMEOUT"}}])
        self.assertEqual(self.texts(".ending"), ["Ended", "Running"])
        self.page.wait(f"document.querySelector('.legend > span').textContent !== '{self.phases()[0]}'")

    def test_attempts_without_records_are_listed_and_limited(self) -> None:
        self.open([{"attempt": 500, "status": "FAILED", "placed_at": None, "started_at": None, "ended": {"reason": "START_FAILED"}}])
        self.page.sees("The last 10 of 500 attempts")
        self.assertEqual((self.texts(".ending"), self.bars()), (["Ended"] * 9 + ["Failed to start"], []))

    def test_only_a_running_attempt_is_live(self) -> None:
        self.job["status"] = "RUNNING"
        self.open([{"status": "RUNNING"}])
        self.page.sees("Live")
        self.page.click(".timeline a")  # apache/airflow#55246
        self.page.wait("document.querySelector('job-output[attempt=\"1\"]')?.innerText.includes('tokenizer')")
        self.assertNotIn("Live", self.page.run("document.body.innerText"))
        self.page.sees("End of output")

    def test_another_job_shows_its_own_output(self) -> None:
        self.cluster.by_id["2"] = {**self.job, "job_id": "2"}
        self.show("jobs/1")
        self.page.run("location.hash = '#/jobs/2'")
        self.page.sees("Jobs / 2")
        self.assertEqual(self.page.run("document.querySelector('job-output').getAttribute('task')"), "2.0")

    def test_a_service_is_not_confused_with_another_users(self) -> None:
        self.job.update(status="RUNNING", spec={"service": {"name": "chat"}})
        service = {"name": "chat", "user": "bob", "jobs": ["2"], "ready": 1, "running": 1, "urls": []}
        self.cluster.responses["/v1/services"] = [service, {**service, "user": "ada", "jobs": ["1"], "asleep": True}]
        self.open([{}])
        self.assertEqual(self.texts(".facts .badge"), ["Asleep"])

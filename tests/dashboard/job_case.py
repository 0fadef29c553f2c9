"""The base class of tests that show one job of the fake controller."""

import json
import unittest
from collections import Counter
from typing import Any

import browser
import fake


@unittest.skipUnless(browser.find(), "Chromium is missing (apt-get install chromium): the dashboard is not tested")
class JobCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.page = browser.Browser()
        cls.addClassCleanup(cls.page.close)

    def setUp(self) -> None:
        self.cluster = fake.Cluster(jobs=1)
        self.server = fake.Server(cluster=self.cluster)
        self.addCleanup(self.server.close)
        self.job = self.cluster.by_id["1"]
        self.job.update(status="COMPLETED", reason=None, is_array=True, started_at=fake.stamp(900), completed_at=fake.stamp(5))
        self.page.complaints.clear()
        self.page.size(1500, 1100)

    def tearDown(self) -> None:
        self.assertEqual(self.page.complaints, [])

    def open(self, tasks: list[dict[str, Any]], query: str = "") -> None:
        """Opens a job whose tasks differ from a completed one in the given fields."""
        base = {**fake.Cluster.tasks(self.cluster, self.job)[0], "status": "COMPLETED", "ended_at": fake.stamp(5)}
        self.tasks = [{**base, "task_id": f"1.{index}", "index": index, **task} for index, task in enumerate(tasks)]
        self.cluster.tasks = lambda _: self.tasks
        self.count_tasks()
        self.page.open(f"{self.server.url}#/jobs/1?{query}")

    def count_tasks(self) -> None:
        counts = Counter(task["status"] for task in self.tasks)
        self.job["tasks"] = {state.lower(): counts[state] for state in fake.STATES}

    def texts(self, selector: str) -> list[str]:
        return self.page.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => it.textContent)")

    def show(self, view: str) -> None:
        self.page.open(f"{self.server.url}#/{view}")

    def right_edge(self, selector: str) -> float:
        return max(self.page.run(f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => it.getBoundingClientRect().right)"))

"""The job page's Results section, against the fake controller.

Set DRIGS_SCREENSHOTS to a directory to save a picture of the section in each theme.
"""

import json
import math
import os
import unittest
from collections import Counter
from pathlib import Path
from typing import Any

import browser
import fake


@unittest.skipUnless(browser.find(), "Chromium is missing (apt-get install chromium): the dashboard is not tested")
class Results(unittest.TestCase):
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

    def column(self, number: int) -> list[str]:
        return self.texts(f".results td:nth-child({number})")

    def sort(self, number: int, order: str) -> None:
        self.page.click(f".results th:nth-child({number}) a")
        self.page.wait(f"document.querySelector('.results th:nth-child({number})').ariaSort === '{order}'")

    def positions(self, side: str) -> list[float]:
        return self.page.run(f"[...document.querySelectorAll('.point')].map((it) => parseFloat(it.style.{side}))")

    def requests(self, suffix: str) -> str:
        """Returns an expression for the number of requests whose URL ends with `suffix`."""
        return f"performance.getEntriesByType('resource').filter((it) => it.name.endsWith('{suffix}')).length"

    def test_a_job_without_parameters_or_results_has_no_section(self) -> None:
        self.open([{}, {"parameters": {}, "results": {}, "results_error": None}])
        self.assertIn("Tasks", self.texts("h2"))
        self.assertNotIn("Results", self.texts("h2"))

    def test_numbers_sort_by_value_and_the_rest_comes_last(self) -> None:
        values = ["1100", "NaN", None, "150", "1e-05", "9007199254740993", "-2", "9007199254740992", "0x10", "-inf", ""]
        self.open([{"results": {} if value is None else {"loss": value}} for value in values])
        numbers, others = ["-2", "1e-05", "150", "1100", "9007199254740992", "9007199254740993"], ["", "-inf", "0x10", "NaN"]
        self.sort(2, "ascending")
        self.assertEqual(self.column(2), [*numbers, *others, "–"])
        self.sort(2, "descending")
        self.assertEqual(self.column(2), [*numbers[::-1], *others[::-1], "–"])

    def test_names_and_values_stay_text(self) -> None:
        results = {"__proto__": "0.12345678901234567890", "constructor": fake.HOSTILE, fake.HOSTILE: "1.0"}
        self.open([{"parameters": {"constructor": "a"}, "results": results}, {"results": {}}], "sort=results.__proto__&y=results.__proto__")
        self.assertEqual(self.texts(".results th")[1:5], ["constructor", fake.HOSTILE, "__proto__", "results.constructor"])
        first_row = ["a", "1.0", results["__proto__"], fake.HOSTILE]
        self.assertEqual([self.column(number) for number in range(2, 6)], [[text, "–"] for text in first_row])
        self.assertEqual(self.positions("bottom"), [50])
        self.assertEqual(self.texts("main img"), [])

    def test_rejected_files_are_shown(self) -> None:
        self.open([{"results_error": f"not JSON: {fake.HOSTILE}"}] * 7)
        self.page.sees("7 results files not fully read")
        self.page.sees(f"Task 4: not JSON: {fake.HOSTILE}")
        self.assertEqual(self.texts(".results td .bad"), ["Results incomplete"] * 7)

    def test_the_axis_fits_the_parameter(self) -> None:
        cases = [
            (["1e-05", "0.0001", "0.001"], [5, 50, 95], ["1e-5", "0.0001", "0.001"]),
            (["0", "100", "1000"], [5, 14, 95], ["0", "200", "400", "600", "800", "1000"]),
            (["0.1", "0.2", "0.3"], [5, 50, 95], ["0.1", "0.15", "0.2", "0.25", "0.3"]),
            (["-1e308", "0", "1e308"], [5, 50, 95], ["-1e+308", "-5e+307", "0", "5e+307", "1e+308"]),
            (["7", "7"], [50, 50], ["7"]),
            (["sgd", "8", "adam"], [80, 20, 50], ["8", "adam", "sgd"]),
        ]
        for values, positions, labels in cases:
            with self.subTest(values=values):
                self.open([{"parameters": {"p": value}} for value in values], "x=parameters.p")
                self.assertEqual((self.positions("left"), self.texts(".scatter .x")), (positions, labels))

    def test_the_plot_shows_the_chosen_result(self) -> None:
        self.open([{"results": {"loss": loss}, "started_at": fake.stamp(age)} for loss, age in [("1", 300), ("NaN", 200), ("2", 100)]])
        self.assertEqual(self.positions("bottom"), [5, 95])
        self.page.sees("2 of 3 tasks plotted")
        menu = "document.querySelector('select[name=y]')"
        self.page.run(f"{menu}.value = 'duration'; {menu}.dispatchEvent(new Event('change'))")
        self.page.wait("document.querySelector('.scatter').ariaLabel === 'Duration against Task'")
        self.assertEqual([round(it) for it in self.positions("bottom")], [95, 50, 5])

    def test_a_large_job_is_read_once_up_to_the_limit(self) -> None:
        self.open([{"results": {"score": str(index)}} for index in range(1200)])
        self.page.sees("the first 1,000 of 1,200 tasks. For all of them, run drigs results 1")
        self.assertEqual(len(self.positions("left")), 1000)
        self.sort(2, "ascending")
        self.sort(2, "descending")
        self.assertEqual(self.column(2)[0], "999")
        self.page.click(".results .pages a")
        self.page.sees("26 to 50 of 1,000")
        self.assertEqual(self.column(2)[0], "974")
        self.job["name"] = "refreshed"
        self.cluster.change()
        self.page.sees("refreshed")
        self.assertEqual(self.page.run(self.requests("tasks?limit=1000")), 1)

    def test_new_results_appear_without_a_reload(self) -> None:
        self.job.update(status="RUNNING", completed_at=None)
        self.job["spec"]["sweep"] = {"seed": [str(seed) for seed in range(60)]}
        self.open([{"parameters": {"seed": str(seed)}, "status": "RUNNING", "ended_at": None} for seed in range(60)], "sort=results.loss")
        self.page.sees("0 of 60 tasks plotted")
        self.tasks[59].update(status="COMPLETED", ended_at=fake.stamp(0), results={"loss": "0.4711"})
        self.count_tasks()
        self.cluster.change()
        self.page.sees("0.4711")
        self.assertEqual(self.column(1)[0], "Task 59")

    def test_many_columns_are_limited_and_fit_a_narrow_page(self) -> None:
        self.open([{"results": {f"{index}-{key}": "x" * 200 for key in range(60)}} for index in range(2)])
        self.page.sees("the first 100 of 120 parameters and results")
        self.page.size(360, 900)
        self.assertLessEqual(self.page.run("document.documentElement.scrollWidth"), 360)

    def test_a_project_sweep(self) -> None:
        self.job["spec"].update(project_file="uv.lock", datasets=["ada/wiki@2=data", "ada/eval@1"])
        self.job["spec"].update(git_commit="3716d08f" * 5, git_dirty=True)
        self.job["spec"]["resources"]["min_cuda"] = "12.4"
        tasks: list[dict[str, Any]] = [
            {"parameters": {"lr": rate, "optimizer": name}, "results": {"loss": str(2 + (math.log10(float(rate)) + 3.6) ** 2 / len(name))}}
            for rate in ("1e-05", "0.0001", "0.001", "0.01") for name in ("adamw", "sgd")
        ]
        tasks[6].update(status="FAILED")
        tasks[7].update(results={}, results_error="the results file is not a JSON object")
        self.open(tasks)
        self.page.sees("Logarithmic scale for lr.")
        facts = dict(zip(self.texts(".facts dt"), self.texts(".facts dd"), strict=True))
        self.assertEqual(
            [facts[name] for name in ("Dependency file", "Datasets", "Minimum CUDA", "Git commit")],
            ["uv.lock", "ada/wiki@2=dataada/eval@1", "12.4", "3716d08f3716With uncommitted changes"],
        )
        if directory := os.environ.get("DRIGS_SCREENSHOTS"):
            for theme in ("light", "dark"):
                self.page.scheme(theme)
                self.page.shoot(Path(directory, f"results-{theme}.png"), full=True)


if __name__ == "__main__":
    unittest.main()

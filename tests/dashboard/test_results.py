"""The table and plot of tasks, against the fake controller.

Set DRIGS_SCREENSHOTS to a directory to save a picture of the section in each theme.
"""

import json
import math
import os
import unittest
from pathlib import Path
from typing import Any

import fake
from job_case import JobCase


class Results(JobCase):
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
        """mlflow/mlflow#3406, mlflow/mlflow#3715"""
        values = ["1100", "NaN", None, "150", "1e-05", "9007199254740993", "-2", "9007199254740992", "0x10", "-inf", ""]
        self.open([{"results": {} if value is None else {"loss": value}} for value in values])
        numbers, others = ["-2", "1e-05", "150", "1100", "9007199254740992", "9007199254740993"], ["", "-inf", "0x10", "NaN"]
        self.sort(3, "ascending")
        self.assertEqual(self.column(3), [*numbers, *others, "–"])
        self.sort(3, "descending")
        self.assertEqual(self.column(3), [*numbers[::-1], *others[::-1], "–"])

    def test_names_and_values_stay_text(self) -> None:
        results = {"__proto__": "0.12345678901234567890", "constructor": fake.HOSTILE, fake.HOSTILE: "1.0"}
        tasks = [{"parameters": {"constructor": "a"}, "results": results}, {"results": {}}]
        self.open(tasks, "sort=results.__proto__&y=results.__proto__&exact=1")
        self.assertEqual(self.texts(".results th")[2:6], ["constructor", fake.HOSTILE, "__proto__", "results.constructor"])
        first_row = ["a", "1.0", results["__proto__"], fake.HOSTILE]
        self.assertEqual([self.column(number) for number in range(3, 7)], [[text, "–"] for text in first_row])
        self.assertEqual(self.positions("bottom"), [50])
        self.assertEqual(self.texts("main img"), [])

    def test_a_rejected_file_is_reported_once(self) -> None:
        error = f"NaN is not JSON: {fake.HOSTILE}"
        self.job["warnings"] = [f"attempt 1.0.1 on a: {error}", "the GPU is idle"]
        self.open([{"results_error": error}] * 7 + [{}])
        self.page.sees("7 results files not fully read")
        self.page.sees(f"{error}\nTask 0, 1, 2, 3, 4, 5, 6\n")
        self.page.sees("the GPU is idle")
        self.assertEqual(self.texts("main")[0].count("NaN"), 1)

    def test_tasks_and_nan_appear_once(self) -> None:
        self.open([{"results": {"loss": "NaN"}}, {"status": "FAILED", "ended": {"reason": "EXIT", "exit_code": 3}}], "y=results.loss")
        self.assertEqual(self.texts("main .row"), ["Task 0", "Task 1"])
        self.assertEqual(self.texts("main")[0].count("NaN"), 1)
        self.show("jobs/1?state=FAILED")
        self.assertEqual(self.column(2), ["FailedExit code 3"])

    def test_tasks_beyond_the_limit_can_be_reached(self) -> None:
        self.open([{}] * 1030)
        self.page.click("a.more")
        self.page.sees("Task 1000")
        self.page.press("n")
        self.page.sees("Task 1029")
        self.show("jobs/1?tasks=50")
        self.assertEqual(self.column(1)[0], "Task 50")

    def test_results_are_rounded_with_the_exact_value_at_hand(self) -> None:
        cases = {
            "0.123456789012345678": "0.1235",  # aimhubio/aim#1104
            "0.000123456": "0.0001235",  # mlflow/mlflow#2006
            "-1.66666666e-05": "-1.667e-5",  # comet-ml/issue-tracking#80
            "0.0": "0.0",  # tensorflow/tensorboard#5948
            "1234567.891": "1234568",
            **{text: text for text in ("9007199254740993", "123456789e12", "3.10", "1.2.345678")},
        }
        self.open([{"parameters": {"p": text}, "results": {"a": text, "b": text}} for text in cases])
        self.assertEqual(self.column(3), list(cases))  # comet-ml/issue-tracking#91
        self.assertEqual([self.column(4), self.column(5)], [list(cases.values())] * 2)  # microsoft/nni#894
        self.assertEqual(self.texts("[title='0.000123456'].value"), ["0.0001235"] * 2)
        self.page.click("a.exact")
        self.page.sees("Round values")
        self.assertEqual(self.column(4), list(cases))

    def test_close_results_stay_distinct(self) -> None:
        self.open([{"results": {"a": text}} for text in ("0.9999912345", "0.9999934567", "1.0")])
        self.assertEqual(self.column(3), ["0.999991", "0.999993", "1.0"])
        self.assertTrue(self.page.run("[...document.querySelectorAll('.y span')].every((it) => it.scrollWidth <= it.clientWidth)"))

    def test_the_axes_cover_only_the_points(self) -> None:
        """G-Research/fasttrackml#489"""
        pairs = [("1", "5"), ("2", "6"), ("50", "NaN"), ("none", "-inf")]
        tasks = [{"parameters": {"p": p}, "results": {"loss": loss}} for p, loss in pairs]
        self.open([*tasks, {"parameters": {"p": "90"}}, {"results": {"loss": "70"}}])
        self.assertEqual((self.positions("left"), self.positions("bottom")), ([5, 95], [5, 95]))

    def test_the_state_is_in_sight_on_a_phone(self) -> None:
        self.page.size(390, 800)
        self.open([{"status": state, "results": dict.fromkeys("abc", "1" * 18)} for state in fake.STATES])
        self.assertLessEqual(self.right_edge(".badge, .tabs a"), 370)

    def test_jobs_with_different_columns_are_compared(self) -> None:
        self.open([{"parameters": {"lr": "0.1"}, "results": {"loss": "3"}}, {"parameters": {"lr": "0.2"}, "results": {"loss": "1"}}])
        self.cluster.by_id["2"] = {**self.job, "job_id": "2", "name": fake.HOSTILE}
        self.cluster.jobs.insert(0, self.cluster.by_id["2"])
        other = {**self.tasks[0], "task_id": "2.0", "parameters": {}, "results": {"loss": "2", "top": "9"}}
        self.cluster.responses["/v1/jobs/2/tasks"] = [other]
        self.show("jobs?tab=all")
        for _ in range(2):
            self.page.click(".select:not(:checked)")
        self.job["name"] = "refreshed"
        self.cluster.change()
        self.page.sees("refreshed")
        self.page.click("button.compare")
        self.page.sees(f"Job 2: {fake.HOSTILE}")
        self.assertEqual(self.column(1), ["Task 1.0refreshed", "Task 1.1refreshed", f"Task 2.0{fake.HOSTILE}"])
        self.sort(4, "ascending")
        self.assertEqual([self.column(it) for it in (3, 4, 5)], [["0.2", "–", "0.1"], ["1", "2", "3"], ["–", "9", "–"]])
        self.page.click(".row")
        self.page.sees("Timeline of task 1")

    def test_a_wrong_or_repeated_id_does_not_spoil_a_comparison(self) -> None:
        self.open([{}])
        self.show("results")
        self.page.run("document.querySelector('[name=jobs]').focus()")
        self.page.type("1, 77 1, nothing")
        self.page.press("Enter")
        self.page.sees("Task 1.0")
        self.assertEqual([it.split(":")[0] for it in self.texts(".choices .bad")], ["77 is left out", "nothing is left out"])
        self.assertEqual(self.texts(".results .row"), ["Task 1.0"])

    def test_the_axis_fits_the_parameter(self) -> None:
        cases = [
            (["1e-05", "0.0001", "0.001"], [5, 50, 95], ["1e-5", "0.0001", "0.001"]),
            (["0", "100", "1000"], [5, 14, 95], ["0", "200", "400", "600", "800", "1000"]),
            (["0.1", "0.2", "0.3"], [5, 50, 95], ["0.1", "0.15", "0.2", "0.25", "0.3"]),
            (["-1e308", "0", "1e308"], [5, 50, 95], ["-1e+308", "-5e+307", "0", "5e+307", "1e+308"]),
            (["7", "7"], [50, 50], ["7"]),
            (["0.001", "0.001"], [50, 50], ["0.001"]),  # tensorflow/tensorboard#4362
            (["0.3", "0.30000000000000004"], [50, 50], ["0.3"]),
            (["1", "2"], [5, 95], ["1", "2"]),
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

    def test_the_first_plot_shows_a_value_that_varies(self) -> None:
        self.open([{"results": {"a": "1", "epoch": str(at), "b": str(at), "test_loss": "3", "val_loss": str(at)}} for at in (1, 2)])
        self.assertEqual(self.page.run("document.querySelector('.scatter').ariaLabel"), "val_loss against Task")

    def test_columns_are_chosen(self) -> None:
        """mlflow/mlflow#8256: the address listed hundreds of columns."""
        names = [fake.HOSTILE, "a, b: c&d=e#f?%41+"]
        self.open([{"results": dict.fromkeys([*map(str, range(120)), *names], "1")}])
        for name in names:
            self.page.run(f"[...document.querySelectorAll('.columns button')].find((it) => it.textContent === {json.dumps(name)}).click()")
        self.page.reload()
        self.page.sees("Columns: 2 of 122")
        self.assertEqual(self.texts(".results th")[2:-3], names)
        self.page.click(".columns button")
        self.page.sees("the first 100 of 122 parameters and results")

    def test_private_results_are_called_private(self) -> None:
        self.open([{"results_error": "the results are private: job 1 belongs to ada"}] * 2)
        self.assertEqual(self.texts(".results > p, .results .explanation"), ["The results are private: job 1 belongs to ada"])

    def test_a_large_job_is_read_once_up_to_the_limit(self) -> None:
        self.open([{"results": {"score": str(index)}} for index in range(1200)])
        self.page.sees("the first 1,000 of 1,200 tasks. For all of them, run drigs results 1")
        self.assertEqual(len(self.positions("left")), 1000)
        self.sort(3, "ascending")
        self.sort(3, "descending")
        self.assertEqual(self.column(3)[0], "999")
        self.page.click(".results .pages a")
        self.page.sees("26 to 50 of 1,000")
        self.assertEqual(self.column(3)[0], "974")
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

"""Comparing runs: the view of the curves, best values and chosen columns, against the fake controller."""

import json
import math
import re
import unittest
from urllib.parse import parse_qsl, urlencode

import fake
from drigs_testing import wait_for
from job_case import JobCase

TAGS = ["train/loss", "a, b: c&d=e#f?%41+", " é  损失 ", fake.HOSTILE, "$x^2$", "=SUM(A1)", "constructor", "two\nlines"]


def curve(values, name="loss", steps=None, axis="step"):
    return {"name": name, "axis": axis, "steps": steps or list(range(len(values))), "values": values, "thinned": False}


class Curves(JobCase):
    def sweep(self, runs, query="", **fields):
        """Opens a job with one task for each list of curves. A task's results are its last values."""
        self.cluster.curves = {f"1.{index}": {"curves": curves} for index, curves in enumerate(runs)}
        last = [{it["name"]: json.dumps(it["values"][-1]).replace("null", "NaN") for it in curves} for curves in runs]
        self.open([{"parameters": {"seed": str(index)}, "results": results, **fields} for index, results in enumerate(last)], query)

    def query(self):
        return dict(parse_qsl(self.page.run("location.hash").partition("?")[2]))

    def lines(self, selector="path.line"):
        """Returns the points of each line, in percent of the range of each axis."""
        paths = self.page.run(f"[...document.querySelectorAll('.curves {selector}')].map((it) => it.getAttribute('d'))")
        points = [re.findall(r"[ML]([^ ]+) ([^MLh]+)", it) for it in paths]
        return [[(round((float(x) - 30) / 9.4), round((970 - float(y)) / 9.4)) for x, y in line] for line in points]

    def ticks(self, axis):
        return self.texts(f".curves .{axis}")

    def until(self, read, expected):
        wait_for(lambda: f"{expected}, but it is {read()}", lambda: read() == expected, interval=0.03)

    def choose(self, name, value):
        field = f"document.querySelector('.curves [name={name}]')"
        self.page.run(f"{field}.focus(); {field}.value = {json.dumps(value)}; {field}.dispatchEvent(new Event('change'))")

    def place(self, percent):
        """Returns the position on the screen of a percentage of the range of steps."""
        plot = "document.querySelector('.curves .scatter')"
        box = self.page.run(f"{plot}.scrollIntoView({{block: 'nearest'}}); {plot}.getBoundingClientRect().toJSON()")
        return {"x": box["x"] + box["width"] * (0.03 + 0.0094 * percent), "y": box["y"] + 100}

    def mouse(self, kind, percent):
        self.page.call("Input.dispatchMouseEvent", type=f"mouse{kind}", button="left", clickCount=1, **self.place(percent))

    def test_a_hidden_run_leaves_the_scales_and_changes_no_other(self):
        """wandb/wandb#6672: showing a run changed the others' values. tensorflow/tensorflow#8994: it reset the zoom."""
        self.sweep([[curve([-1, 1, 9e9, 9e9])], [curve([4, 3, 2, 1])], [curve([4, 4, 3, 3])]], "to=2")
        colours = "[...document.querySelectorAll('.curves path')].map((it) => getComputedStyle(it).stroke)"
        before = self.page.run(colours)
        self.page.click("[aria-label='Plot task 0']")
        self.until(self.lines, [[(0, 100), (50, 50), (100, 0)], [(0, 100), (50, 100), (100, 50)]])
        self.assertEqual(self.page.run(colours), before[1:])
        self.assertEqual((len(self.texts(".point")), len(self.texts(".results .row"))), (2, 3))
        # The second click comes before the page is drawn again.
        self.page.run("for (const it of document.querySelectorAll('.tasks [aria-checked=true]')) it.click()")
        self.page.sees("The plots leave out 3 hidden tasks.")
        self.page.click("a.unhide")
        self.until(lambda: self.page.run(colours), before)

    def test_the_address_keeps_the_view_through_reload_back_and_new_points(self):
        """mlflow/mlflow#2393. New data reset the zoom: tensorflow/tensorboard#125, comet-ml/issue-tracking#200."""
        runs = [[curve([step % 3 + run for step in range(20)]), curve([1, 2], "val", [0, 19])] for run in range(2)]
        self.sweep(runs, status="RUNNING")
        self.page.click("[aria-label='Plot task 1']")
        for name, value in ("curve2", "val"), ("from", "4"), ("smooth", "5"):
            self.choose(name, value)
        self.until(lambda: len(self.lines("path.raw")), 2)
        self.assertEqual(self.query(), {"curve": "loss", "hide": "1.1", "curve2": "val", "from": "4", "smooth": "5"})
        drawn, menu = self.lines(), "document.querySelector('[name=smooth]')?.value"
        self.page.run("history.back()")
        self.page.wait(f"{menu} === '' && !document.querySelector('path.raw')")
        self.page.run("history.forward()")
        self.until(self.lines, drawn)
        self.page.reload()
        self.until(self.lines, drawn)
        self.assertEqual(self.page.run(menu), "5")

        # A range without an end follows the run (tensorflow/tensorboard#1946), and a drag outlasts a refresh.
        self.mouse("Pressed", 0)
        runs[0][0]["steps"].append(104)
        runs[0][0]["values"].append(0.4711)
        self.tasks[0]["status"] = "COMPLETED"
        self.cluster.change()
        self.page.sees("0.4711")
        self.assertEqual((self.ticks("x"), len(self.lines()), len(self.lines("path.raw"))), (["20", "40", "60", "80", "100"], 2, 2))
        self.mouse("Released", 50)
        self.until(lambda: (self.query()["from"], self.query().get("to")), ("4", "54"))

    def test_a_drag_zooms_and_the_values_follow(self):
        """airspeed-velocity/asv#396. A reset kept the old range: mlflow/mlflow#25314."""
        self.sweep([[curve([-1000, *range(1, 101)])]])
        whole = self.ticks("y")
        for kind, percent in ("Pressed", 30), ("Released", 30), ("Pressed", 60), ("Moved", 40):
            self.mouse(kind, percent)
        self.assertEqual(self.query(), {})
        self.page.wait("document.querySelector('.selection').offsetWidth > 100")
        self.mouse("Released", 10)
        self.until(lambda: self.ticks("y"), ["10", "20", "30", "40", "50", "60"])
        self.page.click("button.reset")
        self.until(lambda: self.ticks("y"), whole)

        self.page.size(390, 800)
        self.page.call("Emulation.setTouchEmulationEnabled", enabled=True)
        self.addCleanup(self.page.call, "Emulation.setTouchEmulationEnabled", enabled=False)
        for kind, percents in ("Start", [50]), ("Move", [70]), ("Move", [102]), ("End", []):
            self.page.call("Input.dispatchTouchEvent", type=f"touch{kind}", touchPoints=[self.place(it) for it in percents])
        self.until(self.query, {"curve": "loss", "from": "50"})

    def test_any_range_can_be_shown(self):
        self.sweep([[curve([0, 10], steps=[0, 100])]], "from=20&to=70&smooth=-1&columns=[")
        self.assertEqual((self.lines(), self.ticks("y")), ([[(0, 0), (100, 100)]], ["2", "3", "4", "5", "6", "7"]))
        self.choose("from", "90")
        self.page.sees("There is no finite value of loss against step in this view.")
        self.page.click("button.reset")
        self.until(lambda: self.ticks("x")[-1:], ["100"])

    def test_smoothing_removes_only_noise(self):
        unchanged = [
            curve([9, 1]),  # tensorflow/tensorboard#1127
            curve([1e-4] * 30),  # tensorflow/tensorboard#786
            curve([30 - step for step in range(30)]),  # tensorflow/tensorboard#610, tensorflow/tensorboard#1439
            curve([0, 1, 2, 9, 10], steps=[0, 1, 2, 9, 10]),  # tensorflow/tensorboard#1518
            curve([1, 2, None, 4, 5]),
            curve([1e308, -1e308]),
        ]
        self.sweep([[{**it, "name": str(at)} for at, it in enumerate(unchanged)]], "smooth=20")
        for at in range(len(unchanged)):
            self.choose("curve", str(at))
            self.page.wait(f"document.querySelector('.scatter').ariaLabel === '{at} against step'")
            self.assertEqual(self.lines(), self.lines("path.raw"), unchanged[at])
        # The last point has no extra weight (tensorflow/tensorflow#6439).
        self.sweep([[curve([step % 2 for step in range(100)])]], "smooth=50")
        self.assertLessEqual(max(abs(y - 50) for _, y in self.lines()[0]), 10)
        # A fit must not go below zero on a logarithmic scale.
        self.sweep([[curve([math.exp(-step) for step in range(30)])]], "smooth=20")
        self.assertEqual([y for _, y in self.lines()[0] if not 0 <= y <= 100], [])

    def test_steps_may_repeat_and_one_point_is_a_dot(self):
        runs = [[curve([0, 4, 2], steps=[0, 0, 2])], [curve([1], steps=[1])], [curve([1, 3], steps=[2, 2])]]
        self.sweep(runs)
        self.assertEqual(self.lines(), [[(0, 0), (0, 100), (100, 50)], [(50, 25)], [(100, 25), (100, 75)]])
        self.assertEqual(self.lines("path.dots"), [[(50, 25)]])
        self.sweep(runs, "smooth=1")
        self.assertEqual(self.lines("path.dots"), [[(50, 25)], [(100, 50)]])

    def test_two_curves_share_a_plot_only_if_one_scale_suits_both(self):
        """wandb/wandb#3241: a run with another axis displaced the others."""
        others = [curve([3, 2], "val", [0, 2]), curve([70, 90], "top1", [0, 2]), curve([2, 1], "test", axis="epoch")]
        self.sweep([[curve([4, 2, 0]), *others]], "curve=loss&curve2=val")
        self.assertEqual((self.lines("path[data-dashed]"), self.texts(".tasks b")), ([[(0, 75), (100, 50)]], ["0, 2"]))

        def labels():
            return self.page.run("[...document.querySelectorAll('.curves .scatter')].map((it) => it.ariaLabel)")

        self.assertEqual(labels(), ["loss and val against step"])
        self.choose("curve2", "top1")
        self.until(labels, ["loss against step", "top1 against step"])
        self.choose("from", "2")
        self.choose("curve2", "test")
        self.until(labels, ["loss against step", "test against epoch"])
        self.assertEqual([len(it) for it in self.lines()], [1, 2])
        self.choose("curve", "test")
        self.until(labels, ["test against epoch"])
        self.assertNotIn("from", self.query())

    def test_any_tag_stays_text_in_the_page_and_its_address(self):
        """mlflow/mlflow#1830, mlflow/mlflow#1968: a slash broke the address."""
        self.page.size(390, 800)
        tags = [*TAGS, "x" * 200]
        self.sweep([[curve([at + run, at + 2], tag) for at, tag in enumerate(tags)] for run in range(2)])
        for first, second in zip(tags, tags[1:], strict=False):
            self.choose("curve", first)
            self.until(lambda: self.texts(".best p")[0], f"Sort by the lowest or highest value of {first}")
            self.choose("curve2", second)
            self.until(lambda: self.texts(".curves .title span"), [first, second])
            self.page.click(".best a")
            self.until(lambda: self.texts(".results th")[2], f"min({first})")
            self.assertEqual(self.query(), {"curve": first, "curve2": second, "sort": f"min.{first}"})
            self.assertEqual(self.texts("main img"), [])
            self.assertLessEqual(self.page.run("document.documentElement.scrollWidth"), 390)
        self.show("jobs/1?" + urlencode({"curve": fake.HOSTILE + "gone"}))
        self.page.sees(f"No task here has the curve {fake.HOSTILE}gone.")

    def test_the_table_sorts_all_its_pages_by_the_best_value(self):
        """mlflow/mlflow#1422, aimhubio/aim#1971. NaN was ranked as zero: microsoft/nni#2775."""
        self.sweep([[curve([None, None])], *([curve([100 + run, 40 - run, None])] for run in range(1, 40))])
        self.page.click(".best a")
        self.until(lambda: self.texts(".results td:nth-child(3)"), [str(it) for it in range(1, 26)])
        self.page.click(".best a + a")
        self.until(lambda: self.texts(".results td:nth-child(3)")[0], "139")
        self.page.press("n")
        self.until(lambda: self.texts(".results .row")[-2:], ["Task 1", "Task 0"])

        self.cluster.curves.update({"1.1": {"curves": [], "error": "the read timed out"}, "1.2": {"curves": []}})
        for task in self.tasks[1:3]:
            task["results"] = {"loss": "0.5"}
        self.show("jobs/1?sort=min.loss")
        warnings = ["The rank may be wrong: the read timed out (task 1.1).", "Without this curve, the last value counts (task 1.2)."]
        self.assertEqual(self.texts(".best .warning"), [f"Warning: {it}" for it in warnings])
        self.assertEqual(self.texts(".results .row")[:2], ["Task 2", "Task 39"])
        self.sweep([[curve([1, 2])]] * 201, "sort=min.loss")
        self.page.sees("To sort more than 200 tasks by a curve's best value, use drigs results --sort-min")

    def test_columns_are_chosen(self):
        """mlflow/mlflow#8256: the address listed hundreds of columns."""
        self.open([{"results": dict.fromkeys([*map(str, range(120)), *TAGS], "1")}])
        for tag in TAGS[1], TAGS[3]:
            self.page.run(f"[...document.querySelectorAll('.columns button')].find((it) => it.textContent === {json.dumps(tag)}).click()")
        self.page.reload()
        self.until(lambda: self.texts(".results th")[2:-3], [TAGS[3], TAGS[1]])
        self.assertEqual(json.loads(self.query()["columns"]), [f"results.{TAGS[1]}", f"results.{TAGS[3]}"])
        self.page.click(".columns button")
        self.page.sees("the first 100 of 128 parameters and results")

    def test_single_tasks_are_compared(self):
        self.sweep([[curve([run, 2])] for run in range(3)])
        self.show("results?jobs=1.2,1.0,1.7")
        self.assertEqual((self.texts(".results .row"), len(self.lines())), (["Task 1.2", "Task 1.0"], 2))
        self.assertEqual(self.texts(".choices .bad"), ["Task 1.7 is not available."])
        self.show("results?jobs=1.1,1")
        self.assertEqual(self.texts(".results .row"), ["Task 1.1", "Task 1.0", "Task 1.2"])


if __name__ == "__main__":
    unittest.main()

"""Curves, ranks and groups in the dashboard of a real cluster."""

import json
import math
import random
import statistics
import unittest
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import parse_qsl, urlencode

from drigs_testing import wait_for
from fake import HOSTILE
from lab_case import LabCase

TAGS = ["train/loss", "a, b: c&d=e#f?%41+", "é  损失", HOSTILE, "constructor", "x" * 200]
CHARTS = "[...document.querySelectorAll('line-plot canvas')].flatMap((it) => globalThis.Chart?.getChart(it) ?? [])"
Rows = Iterable[dict[str, float]]


def rows(values: Iterable[float], axis: str = "step", start: int = 0) -> Rows:
    return [{axis: step, "loss": value} for step, value in enumerate(values, start)]


class Curves(LabCase):
    def write(self, name: str, log: Rows) -> None:
        (self.dir / "logs").mkdir(exist_ok=True)
        (self.dir / "logs" / name).write_text("".join(json.dumps(row) + "\n" for row in log))

    def train(self, *logs: Rows, flags: Iterable[str] = ()) -> str:
        """Runs a job with one task for each log. Unless `flags` are given, it sweeps `seed`."""
        for index, log in enumerate(logs):
            self.write(str(index), log)
        flags = flags or ["--sweep", "seed=" + ",".join(map(str, range(len(logs))))]
        return self.finish("--files", "logs", "--cpus", "0.25", *flags, script='cat logs/$DRIGS_TASK_ID >"$DRIGS_RESULTS_FILE"')

    def query(self) -> dict[str, str]:
        return dict(parse_qsl(self.page.run("location.hash").partition("?")[2]))

    def points(self, kind: str = "line") -> list[list[list[float]]]:
        """Returns the steps and values of each line of this kind, as the chart library has them."""
        lines = f"{CHARTS}.flatMap((it) => it.data.datasets).filter((it) => it.kind === '{kind}')"
        return self.page.run(f"{lines}.map((it) => it.data.map(({{ x, y }}) => [x, y]))")

    def values(self, kind: str = "line") -> list[list[float]]:
        return [[value for _, value in line] for line in self.points(kind)]

    def scale(self, name: str) -> list[float] | None:
        return self.page.run(f"((it) => it && [it.min, it.max])({CHARTS}[0]?.scales.{name})")

    def plots(self) -> list[str]:
        return self.page.run("[...document.querySelectorAll('.curves [role=figure]')].map((it) => it.ariaLabel)")

    def column(self, number: int) -> list[str]:
        return self.texts(f".results td:nth-child({number})")

    def until(self, read: Callable[[], Any], expected: object) -> None:
        wait_for(lambda: f"{expected}, but it is {read()}", lambda: read() == expected, interval=0.03)

    def choose(self, name: str, value: str) -> None:
        field = f"document.querySelector('main [name={name}]')"
        self.page.wait(f"((it) => it && (it.focus(), it.value = {json.dumps(value)}, it.value === {json.dumps(value)}))({field})")
        self.page.run(f"{field}.dispatchEvent(new Event('change'))")

    def place(self, step: float, value: float) -> dict[str, float]:
        """Returns the position of a point of the first plot on the screen."""
        return self.page.wait(f"""((chart) => {{
            if (!chart?.scales.x) return null;
            chart.canvas.scrollIntoView({{ block: 'nearest' }});
            const {{ x, y }} = chart.canvas.getBoundingClientRect();
            return {{ x: x + chart.scales.x.getPixelForValue({step}), y: y + chart.scales.y.getPixelForValue({value}) }};
        }})({CHARTS}[0])""")

    def mouse(self, kind: str, step: float, value: float) -> None:
        self.page.call("Input.dispatchMouseEvent", type=f"mouse{kind}", button="left", clickCount=1, **self.place(step, value))

    def test_a_thinned_curve_is_smoothed_to_the_mean_of_all_its_values(self) -> None:
        dice = random.Random(1)
        values = [round(dice.expovariate(2), 4) for _ in range(50_000)]
        self.open(f"jobs/{self.train(rows(values))}")
        self.page.sees("For all points, use drigs results --curves")
        self.choose("smooth", "0.1")
        [raw] = wait_for("the smoothed curve", lambda: self.values("raw"), interval=0.03)
        self.assertGreater(statistics.mean(raw), 0.7)
        self.assertEqual(max(raw), max(values))
        for step, value in self.points()[0]:
            self.assertAlmostEqual(value, statistics.mean(values[max(step - 2500, 0) : step + 2500]), delta=0.01)

    def test_jobs_are_compared_by_name_whatever_their_axes(self) -> None:
        first = self.train(rows([4, 3, 2]), rows([6, 5, 4]), flags=["--name", "wide net", "--sweep", "lr=1,2"])
        second = self.train(rows([9, 8], "iter"), flags=["--name", "narrow"])
        self.open("results")
        self.choose("jobs", "wide net.1, narrow, missing")
        self.until(self.values, [[6, 5, 4], [9, 8]])
        self.assertEqual(self.plots(), ["loss against step", "loss against iter"])
        self.assertEqual(self.texts(".tasks a"), [f"wide net ({first}.1) lr=2 4", f"narrow ({second}.0) lr=– 8"])
        self.assertEqual(self.query(), {"jobs": f"{first}.1,{second},missing"})
        self.page.sees("missing is left out: ")
        self.page.sees("Curves without the axis step have a plot of their own")
        self.assertNotIn("without this curve", self.texts("main")[0])
        self.choose("jobs", f"{first}.1 {first} {first}.7")
        self.until(lambda: self.texts(".results .row"), [f"Task {first}.1", f"Task {first}.0"])
        self.page.sees(f"{first}.7 is left out: ")

    def test_any_logged_step_can_be_the_axis(self) -> None:
        job = self.train([{"step": 10 * epoch, "epoch": epoch, "loss": 5 - epoch} for epoch in (1, 2)], rows([7, 6]))
        self.open(f"jobs/{job}?from=1")
        self.choose("axis", "epoch")
        self.until(self.points, [[[1, 4], [2, 3]], [[0, 7], [1, 6]]])
        self.assertEqual((self.plots(), self.query()), (["loss against epoch", "loss against step"], {"curve": "loss", "axis": "epoch"}))

    def test_groups_have_their_mean_and_spread(self) -> None:
        logs = [[9, 1, 2], [9, 3, 4], [9, 5, 6], [4, 1, 0], [6, 1, math.nan], [8, 1, 0]]
        job = self.train(*map(rows, logs), flags=["--name", "grid", "--sweep", "lr=0.1,0.2", "--sweep", "seed=1,2,3"])
        self.open(f"jobs/{job}?columns=[\"results.loss\"]")
        self.press("lr", ".groups")
        self.until(self.values, [[9, 3, 4], [6, 1, 0]])
        self.assertEqual((self.values("lower"), self.values("upper")), ([[9, 1, 2], [4, 1, 0]], [[9, 5, 6], [8, 1, 0]]))
        self.assertEqual((self.column(2), self.column(3)), (["0.1", "0.2"], ["4 ± 2", "0 ± 02 of 3 tasks have a finite value"]))
        self.assertEqual(self.texts(".tasks a"), ["lr=0.1 ", "lr=0.2 "])
        self.page.sees("At some steps, only some of the tasks have a finite value.")
        self.mouse("Moved", 1, 3)
        self.page.sees("lr=0.1: mean loss = 3 at step 1, standard deviation 2, 3 of 3 tasks")
        self.press("lowest")
        self.until(lambda: self.column(3), ["0.3333 ± 0.5774", "3 ± 2"])
        self.page.click("[aria-label='Plot lr=0.1']")
        self.page.reload()
        self.until(self.values, [[6, 1, 0]])
        self.page.sees("The plots leave out 3 hidden tasks.")

        self.open(f"results?jobs={job},{self.train(rows([1, 1]), flags=['--name', 'base'])}&group=job")
        self.until(lambda: [it.split(" (")[0] for it in self.texts(".tasks a")], ["job=grid", "job=base"])
        self.open(f"jobs/{job}?group=width")
        self.page.sees("cannot group the tasks: no task has a parameter or result `width`")

    def test_points_have_their_attempt_and_abandoned_ones_do_not_rank(self) -> None:
        self.write("1", rows([9, 8, 1, 2], start=1))
        self.write("2", rows([7, 6, 5], start=3))
        script = 'cat logs/$DRIGS_ATTEMPT >>"$DRIGS_RESULTS_FILE"; test $DRIGS_ATTEMPT = 2'
        job = self.finish("--files", "logs", "--retry", "1", "--resumable", script=script)
        self.open(f"jobs/{job}?sort=min.loss")
        self.until(self.values, [[9, 8, 7, 6, 5]])
        self.assertEqual((self.points("abandoned"), self.column(3)), ([[[3, 1], [4, 2]]], ["5"]))
        self.page.sees("A cross marks a point that a rollback abandoned")
        for step, value, text in (2, 8, "1"), (4, 6, "2"), (3, 1, "1, abandoned by a rollback"):
            self.mouse("Moved", step, value)
            self.until(lambda: self.texts("line-plot p"), [f"Task 0: loss = {value} at step {step}, attempt {job}.0.{text}"])

    def test_each_directory_of_a_tag_has_a_line(self) -> None:
        script = "for fold in $(seq $folds); do mkdir -p runs/fold$fold; cp logs/$fold runs/fold$fold/log.json; done"
        self.write("1", rows([4, 3]))
        self.write("2", rows([2, 1]))
        job = self.finish("--files", "logs", "--sweep", "folds=1,2", "--results", "runs/*/log.json", script=script)
        self.open(f"jobs/{job}?curve=loss&sort=min.loss")
        self.until(self.values, [[4, 3], [4, 3], [2, 1]])
        self.page.sees("has `loss` in several directories; choose one of: fold1/")

    def test_a_curve_beyond_the_limit_is_asked_for_by_name(self) -> None:
        job = self.train({"step": step, f"norm/{layer}": layer + step} for step in (1, 2) for layer in range(2100))
        self.open(f"jobs/{job}?curve=norm/0")
        self.page.sees("some curves are left out")
        layer = min(set(range(2100)) - {int(it.removeprefix("norm/")) for it in self.texts("[name=curve] option")})
        self.choose("named", f"norm/{layer}")
        self.until(self.values, [[layer + 1, layer + 2]])

    def test_a_log_that_is_named_afterwards_appears(self) -> None:
        self.write("0", rows([2, 1]))
        job = self.finish("--files", "logs", script="cp logs/0 log.json")
        self.open(f"jobs/{job}")
        self.lab.drigs("update", job, "--results", "log.json", token=self.ann)
        self.until(self.values, [[2, 1]])

    def test_a_hidden_task_leaves_the_scales_and_changes_no_other(self) -> None:
        """wandb/wandb#6672: showing a run changed the others' values. tensorflow/tensorflow#8994: it reset the zoom."""
        self.open(f"jobs/{self.train(rows([-1, 1, 9e9, 9e9]), rows([4, 3, 2, -50]), rows([4, 4, 3, 3]))}?to=2")
        colours = f"{CHARTS}[0]?.data.datasets.map((it) => it.borderColor)"
        before = self.page.wait(f"{colours}?.length && {colours}")
        self.page.click("[aria-label='Plot Task 0']")
        self.until(lambda: (self.scale("x"), self.scale("y")), ([0, 2], [2, 4]))
        self.assertEqual(self.page.run(colours), before[1:])
        self.assertEqual((len(self.texts(".point")), len(self.texts(".results .row"))), (2, 3))
        # The second click comes before the page is drawn again.
        self.page.run("for (const it of document.querySelectorAll('.tasks [aria-checked=true]')) it.click()")
        self.page.sees("The plots leave out 3 hidden tasks.")
        self.page.click("a.unhide")
        self.until(lambda: self.page.run(colours), before)

    def test_the_address_keeps_the_view_through_reload_back_and_new_points(self) -> None:
        """mlflow/mlflow#2393. New data reset the zoom: tensorflow/tensorboard#125, comet-ml/issue-tracking#200."""
        self.write("0", [{"step": step, "loss": step % 3, "val": step % 2} for step in range(21)])
        script = 'cat logs/0 >"$DRIGS_RESULTS_FILE"; sleep 600'
        job = self.submit("--files", "logs", script=script)
        self.open(f"jobs/{job}")
        for name, value in ("curve2", "val"), ("from", "4"), ("smooth", "0.2"):
            self.choose(name, value)
        self.until(lambda: len(self.points("raw")), 2)
        self.assertEqual(self.query(), {"curve": "loss", "curve2": "val", "from": "4", "smooth": "0.2"})
        drawn = self.points()
        self.page.run("history.back()")
        self.until(lambda: self.points("raw"), [])
        self.page.run("history.forward()")
        self.until(self.points, drawn)
        self.page.reload()
        self.until(self.points, drawn)

        # A range without an end follows the run (tensorflow/tensorboard#1946), and a drag outlasts a refresh.
        self.mouse("Pressed", 4, 1)
        self.lab.drigs("exec", job, "--", "sh", "-c", """echo '{"step": 104, "loss": 1}' >>"$DRIGS_RESULTS_FILE\"""", token=self.ann)
        self.until(lambda: self.scale("x"), [4, 104])
        self.mouse("Released", 54, 1)
        self.until(lambda: (self.query()["from"], self.query().get("to")), ("4", "54"))

    def test_a_drag_zooms_and_the_values_follow(self) -> None:
        """airspeed-velocity/asv#396. A reset kept the old range: mlflow/mlflow#25314."""
        self.open(f"jobs/{self.train(rows([-1000, *range(1, 101)]))}?smooth=20&columns=[")
        for kind, step in ("Pressed", 30), ("Released", 30), ("Pressed", 60), ("Moved", 40):
            self.mouse(kind, step, -500)
        self.page.wait("document.querySelector('.selection').offsetWidth > 100")
        self.mouse("Released", 10, -500)
        self.until(lambda: (self.scale("x"), self.scale("y")), ([10, 60], [10, 60]))
        self.choose("from", "90")
        self.page.sees("There is no finite value of loss against step in this view.")
        self.page.click("button.reset")
        self.until(lambda: self.scale("x"), [0, 100])

        self.page.call("Emulation.setTouchEmulationEnabled", enabled=True)
        self.addCleanup(self.page.call, "Emulation.setTouchEmulationEnabled", enabled=False)
        for kind, steps in ("Start", [50]), ("Move", [70]), ("Move", [102]), ("End", []):
            self.page.call("Input.dispatchTouchEvent", type=f"touch{kind}", touchPoints=[self.place(it, -500) for it in steps])
        self.until(lambda: (self.query().get("from"), self.query().get("to")), ("50", None))

    def test_every_finite_value_is_in_sight(self) -> None:
        """jumaffre/cimetrics#96: a NaN broke the axis."""
        cases = {"gap": [4, math.nan, 2, 0], "flat": [1e-4] * 2, "decades": [10, 1e-7], "huge": [1e300, -1e300], "one": [3]}
        job = self.train([{"step": step, name: value} for name, values in cases.items() for step, value in enumerate(values)])
        for name, values in cases.items():
            self.open(f"jobs/{job}?curve={name}")
            self.until(self.values, [[None if math.isnan(it) else it for it in values]])
            hidden = f"""((chart) => chart.getDatasetMeta(0).data.filter((it, at, all) => !it.skip && !(chart.isPointInArea(it)
                && (it.options.radius > 0 || all[at - 1]?.skip === false || all[at + 1]?.skip === false))).length)({CHARTS}[0])"""
            self.assertEqual(self.page.run(hidden), 0, name)

    def test_two_curves_share_a_plot_only_if_one_scale_suits_both(self) -> None:
        """wandb/wandb#3241: a run with another axis displaced the others."""
        log = [{"step": step, "loss": 4 - step, "val": 3, "top1": 70} for step in range(3)]
        self.open(f"jobs/{self.train([*log, {'epoch': 1, 'test': 2}, {'epoch': 2, 'test': 1}])}?curve=loss&curve2=val&from=1")
        self.assertEqual((self.plots(), self.texts(".tasks b")), (["loss and val against step"], ["loss 2, val 3"]))
        self.choose("curve2", "top1")
        self.until(self.plots, ["loss against step", "top1 against step"])
        self.choose("curve2", "test")
        self.until(self.plots, ["loss against step", "test against epoch"])
        self.choose("curve", "test")
        self.until(self.plots, ["test against epoch"])
        self.assertNotIn("from", self.query())

    def test_any_tag_stays_text_in_the_page_and_its_address(self) -> None:
        """mlflow/mlflow#1830, mlflow/mlflow#1968: a slash broke the address."""
        self.page.size(390, 800)
        self.addCleanup(self.page.size, 1500, 1100)
        job = self.train(*[[{"step": step, **dict.fromkeys(TAGS, step)} for step in (1, 2)]] * 2)
        self.open(f"jobs/{job}")
        for first, second in zip(TAGS, TAGS[1:], strict=False):
            self.choose("curve", first)
            self.until(lambda: self.texts(".best p")[0], f"Sort by the lowest or highest value of {first}")
            self.choose("curve2", second)
            self.until(lambda: self.texts(".curves .title span"), [first, second])
            self.press("lowest")
            self.until(lambda: self.texts(".results th")[2], f"min({first})")
            self.assertEqual(self.query(), {"curve": first, "curve2": second, "sort": f"min.{first}"})
            self.mouse("Moved", 1.1, 1.1)
            self.page.sees(" = 1 at step 1")
            self.assertEqual(self.texts("main img"), [])
            self.assertLessEqual(self.page.run("document.documentElement.scrollWidth"), 390)
        self.open(f"jobs/{job}?" + urlencode({"curve": HOSTILE + "gone"}))
        self.page.sees(f"No task here has the curve {HOSTILE}gone.")

    def test_the_table_sorts_all_its_pages_by_the_best_value(self) -> None:
        """mlflow/mlflow#1422, aimhubio/aim#1971. NaN was ranked as zero: microsoft/nni#2775."""
        job = self.train(rows([math.nan] * 2), [{"loss": 50}], *(rows([100 + task, 28 - task, math.nan]) for task in range(2, 28)))
        self.open(f"jobs/{job}")
        self.press("lowest")
        self.until(lambda: self.column(3), [str(it) for it in range(1, 26)])
        self.page.sees(f"the last value counts for 1 task without a curve `loss`: {job}.1")
        self.page.sees("The plot has the tasks on this page of the table.")
        self.press("highest")
        self.until(lambda: self.column(3)[0], "127")
        self.page.press("n")
        self.until(lambda: self.texts(".results .row"), ["Task 2", "Task 1", "Task 0"])

    def test_failed_reads_are_reported(self) -> None:
        job = self.train(rows([2, 1]))
        for pattern, text in ("*/curves?*", "cannot read the curves"), ("*/chart.umd.js", "The chart library could not be loaded."):
            self.block(pattern)
            self.open(f"jobs/{job}")
            self.page.sees(text)


if __name__ == "__main__":
    unittest.main()

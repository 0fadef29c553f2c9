"""The promise: each interface shows the points that a job wrote, and a resumed job has the curves of an uninterrupted one.

Seeded plans vary the format, the step's name, folds, gaps, NaN, the way to resume, and when the log is named.
"""

import csv
import dataclasses
import importlib
import itertools
import json
import math
import os
import random
import shutil
import statistics
import sys
import tempfile
from pathlib import Path
from urllib.request import Request

from cluster import ClusterTest
from drigs_testing import ROOT, TIMEOUT, wait_for
from storage_helpers import HTTP

sys.path.insert(0, str(ROOT / "python"))
drigs = importlib.import_module("drigs")

SEEDS = range(int(os.environ.get("DRIGS_TEST_CASES", 20)))
FORMATS = ["events", "csv", "lines", "printed", "results file"]
TASKS = ["1-1", "1-2", "2-1", "2-2"]
SHARE = 0.3


def generate(rng, folds):
    """Returns the rows of an uninterrupted run, those of two attempts, and those that the rollback abandons."""
    rows = [
        (fold, step, math.nan if rng.random() < 0.15 and step != steps[0] else rng.randrange(1, 4096) / 64)
        for fold in folds
        for steps in [sorted(rng.sample(range(40), rng.randint(5, 12)))]
        for step in steps
    ]
    last_fold = next(at for at, row in enumerate(rows) if row[0] == folds[-1])
    saved = rng.randrange(last_fold + 2, len(rows))
    # These would win if they counted.
    lost = [(fold, step, -1.0) for fold, step, _ in rows[saved : saved + rng.randint(0, 3)]]
    return rows, [rows[:saved] + lost, rows[saved:]], lost


def finite(values):
    return [it for it in values if not math.isnan(it)]


def moving_means(values):
    numbers = finite(values)
    half = max(1, int(SHARE * len(numbers) / 2))
    ranks = [len(finite(values[:at])) for at in range(len(values))]
    windows = [numbers[max(0, rank - half) : rank + half + (not math.isnan(it))] for rank, it in zip(ranks, values, strict=True)]
    return [statistics.fmean(it) for it in windows]


class TrueCurves(ClusterTest):
    options = {"controllers": 1, "run_as": "daemon"}

    def get(self, path):
        request = Request(self.cluster.controllers[0].url + path, headers={"Authorization": f"Bearer {self.token}"})
        with HTTP.open(request, timeout=TIMEOUT) as response:
            return json.load(response)

    def assert_close(self, found, expected):
        self.assertEqual([it if it is None else round(it, 9) for it in found], [it if it is None else round(it, 9) for it in expected])

    def start(self, seed):
        rng, kind = random.Random(seed), FORMATS[seed % 5]
        axis = "step" if kind == "events" else rng.choice(["step", "epoch", "iter", "global_step"])
        folds = ["a", "b"][: 1 if kind in ("printed", "results file") else rng.randint(1, 2)]
        runs = [generate(rng, folds) for _ in TASKS]
        tasks = {it: run[1] for it, run in zip(TASKS, runs, strict=True)}
        plan = {"format": kind, "axis": axis, "rewrites": seed // 10 % 2, "tasks": tasks}
        directory = self.cluster.cwd = Path(tempfile.mkdtemp(dir=self.cluster.dir))
        (directory / "plan.json").write_text(json.dumps(plan))
        for name in "event_writer.py", "planned_trainer.py":
            shutil.copy(Path(__file__).with_name(name), directory)
        patterns = ["--results-pattern", rf"^{axis} (?P<{axis}>\d+)", "--results-pattern", r"loss: (?P<loss>\S+)"]
        source = {"csv": ["--results", "out/*/log"], "lines": ["--results", "out/*/log"], "printed": patterns}.get(kind, [])
        is_late, is_retried = rng.random() < 0.5, seed // 5 % 2
        # A retry takes over the directory, so only the first attempt itself could have read the log that it overwrites.
        is_late &= not (is_retried and plan["rewrites"] and kind != "printed")
        flags = [*([] if is_late else source), *(["--resumable", "--retry", 1] if is_retried else [])]
        sweep = ["--sweep", "lr=1,2", "--sweep", "seed=1,2", "--files", ".", "-c", "0.1"]
        command = ["/usr/bin/python3", "-SB", "planned_trainer.py", "{lr}-{seed}"]
        job = self.cluster.submit(*sweep, *flags, "--", *command, token=self.token)
        if not is_retried:
            self.cluster.wait_for_state(job, "FAILED")
            job = self.cluster.json("rerun", job, "--resume", token=self.token)["job_id"]
        self.cluster.wait_for_state(job, "COMPLETED")
        if is_late and source:
            finished = self.cluster.workers[0].data / "finished"
            wait_for("the attempts to be archived", lambda: len(list(finished.glob(f"{job}.*.{1 + is_retried}"))) == len(TASKS))
            self.cluster.drigs("update", job, *source, token=self.token)
        wait_for("the logs to be read", lambda: not any(it["error"] for it in self.get(f"/v1/jobs/{job}/curves")))
        return job, axis, folds, runs

    def test_each_interface_has_the_values_of_an_independent_computation(self):
        self.token = self.cluster.token("ann")
        client = drigs.Client(self.cluster.controllers[0].url, token=self.token)
        for seed in SEEDS:
            with self.subTest(seed=seed, format=FORMATS[seed % 5]):
                job, axis, folds, runs = self.start(seed)
                for fold in folds:
                    points = [[row[1:] for row in run[0] if row[0] == fold] for run in runs]
                    lost = [[row[1] for row in run[2] if row[0] == fold] for run in runs]
                    name = "loss" if len(folds) == 1 else f"{fold}/loss" if seed % 5 == 0 else f"{fold}/log/loss"
                    self.check_points(client, job, name, axis, points, lost)
                    self.check_groups(client, job, name, points)

    def check_points(self, client, job, name, axis, points, lost):
        flags = ["results", job, "--curves", "--key", name]
        for tasks in (
            self.cluster.json(*flags, "--smooth", SHARE),
            self.get(f"/v1/jobs/{job}/curves?key={name}&smooth={SHARE}"),
            map(dataclasses.asdict, client.curves(str(job), name, smooth=SHARE)),
        ):
            for task, expected, abandoned in zip(tasks, points, lost, strict=True):
                (curve,) = [it for it in task["curves"] if it["steps"]]
                steps, values = map(list, zip(*expected, strict=True))
                self.assertEqual((curve["name"], curve["axis"], curve["steps"]), (name, axis, steps))
                self.assertEqual(curve["values"], [None if math.isnan(it) else it for it in values])
                self.assertEqual((curve.get("abandoned") or {}).get("steps", []), abandoned)
                self.assert_close(curve["smoothed"], moving_means(values))
        for extra in [], ["--all-points"]:
            rows = csv.DictReader(self.cluster.drigs(*flags, *extra, "-o", "csv").stdout.splitlines())
            self.assertEqual(repr([(int(it["step"]), float(it["value"])) for it in rows]), repr(list(itertools.chain(*points))))

    def check_groups(self, client, job, name, points):
        best = [min(finite(value for _, value in it)) for it in points]
        for tasks in (
            self.cluster.json("results", job, "--sort-min", name),
            self.get(f"/v1/results?jobs={job}&min={name}")["tasks"],
            map(dataclasses.asdict, client.compare(str(job), min=name).tasks),
        ):
            ranked = sorted((it, f"{job}.{at}") for at, it in enumerate(best))
            self.assertEqual([(it["best"]["value"], it["task_id"]) for it in tasks], ranked)
        for groups in (
            self.cluster.json("results", job, "--sort-min", name, "--group-by", "lr"),
            self.get(f"/v1/results?jobs={job}&min={name}&group_by=lr")["groups"],
            map(dataclasses.asdict, client.compare(str(job), min=name, group_by="lr").groups),
        ):
            found = {it["parameters"]["lr"]: [it["best"]["mean"], it["best"]["std"]] for it in groups}
            for lr, pair in ("1", best[:2]), ("2", best[2:]):
                self.assert_close(found[lr], [statistics.fmean(pair), statistics.stdev(pair)])
        for groups in (
            self.cluster.json("results", job, "--curves", "--key", name, "--group-by", "lr"),
            self.get(f"/v1/curves?jobs={job}&key={name}&group_by=lr")["groups"],
            map(dataclasses.asdict, client.mean_curves(str(job), key=name, group_by="lr")),
        ):
            for group, pair in zip(groups, (points[0] + points[1], points[2] + points[3]), strict=True):
                self.assertEqual(group["steps"], sorted({step for step, _ in pair}))
                numbers = [finite(value for at, value in pair if at == step) for step in group["steps"]]
                self.assert_close(group["mean"], [statistics.fmean(it) if it else None for it in numbers])
                self.assert_close(group["std"], [statistics.stdev(it) if len(it) > 1 else None for it in numbers])

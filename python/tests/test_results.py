"""Curves and comparisons, against a real server."""

from __future__ import annotations

import asyncio
import tempfile
import unittest
from pathlib import Path

import drigs
from drigs_testing import wait_for
from local import controller

TRAIN = """for epoch in 1 2 3; do
  echo "{\\"step\\": ${epoch}0, \\"epoch\\": $epoch, \\"loss\\": $((lr * seed * (4 - epoch)))}"
done >"$DRIGS_RESULTS_FILE"
"""
PATTERN = r"step (?P<step>\d+): loss (?P<loss>\S+)"


class Results(unittest.TestCase):
    client: drigs.LocalController
    job: str

    @classmethod
    def setUpClass(cls) -> None:
        cls.client = controller()
        cls.job = cls.client.submit(["sh", "-c", TRAIN], name="grid", sweep={"lr": [2, 1], "seed": [1, 2, 3]}, cpus=0.25)
        cls.client.wait(cls.job, check=True)

    def losses(self, job: str) -> list[list[float | None]]:
        return [it.values for it in self.client.curves(job, "loss")[0].curves]

    def test_a_curve_has_its_axes_its_attempts_and_a_moving_mean(self) -> None:
        [task] = self.client.curves(f"{self.job}.0", "loss", axis="epoch", smooth=1)
        [curve] = task.curves
        self.assertEqual((curve.tag, curve.axis, sorted(curve.axes)), ("loss", "epoch", ["epoch", "step"]))
        self.assertEqual((curve.steps, curve.values, curve.smoothed, curve.abandoned), ([1, 2, 3], [6, 4, 2], [5, 4, 3], None))
        self.assertEqual([task.attempts[it] for it in curve.origins], [f"{self.job}.0.1"] * 3)

    def test_tasks_are_ranked_and_grouped(self) -> None:
        found = self.client.compare("grid", max="loss", group_by="lr")
        self.assertEqual([it.best and it.best.value for it in found.tasks], [18, 12, 9, 6, 6, 3])
        groups = [(it.parameters, it.best and it.best.mean, it.values["loss"].mean, it.values["loss"].std) for it in found.groups]
        self.assertEqual(groups, [({"lr": "2"}, 12, 4, 2), ({"lr": "1"}, 6, 2, 1)])
        self.assertEqual([it.values["loss"] for it in self.client.compare(f"{self.job}.1", "grid.5").tasks], ["4", "3"])
        with self.assertRaisesRegex(drigs.Invalid, "choose one of: .*loss"):
            self.client.compare(self.job, min="los")

    def test_groups_have_mean_curves(self) -> None:
        client = drigs.AsyncClient()
        client.client = self.client
        curves = asyncio.run(client.mean_curves(self.job, key="loss", group_by=["lr"], axis="epoch"))
        found = {it.parameters["lr"]: (it.steps, it.mean, it.std, it.count) for it in curves}
        self.assertEqual(found, {"1": ([1, 2, 3], [6, 4, 2], [3, 2, 1], [3] * 3), "2": ([1, 2, 3], [12, 8, 4], [6, 4, 2], [3] * 3)})

    def test_printed_numbers_are_read_with_a_pattern(self) -> None:
        command = ["sh", "-c", "echo step 1: loss 0.5; echo step 2: loss 0.25"]
        jobs = [self.client.submit(command, results_patterns=PATTERN), self.client.submit(command)]
        for job in jobs:
            self.client.wait(job, check=True)
        self.assertEqual([self.losses(it) for it in jobs], [[[0.5, 0.25]], []])
        self.client.update(jobs[1], results_patterns=[PATTERN])
        self.assertEqual(wait_for("the curve", lambda: self.losses(jobs[1])), [[0.5, 0.25]])

    def test_a_log_is_named_after_the_end(self) -> None:
        directory = self.enterContext(tempfile.TemporaryDirectory())
        job = self.client.submit(["sh", "-c", r"printf 'step,loss\n1,4\n2,3\n' >log.csv"], working_dir=directory)
        self.client.wait(job, check=True)
        self.client.update(job, results=Path("log.csv"))
        self.assertEqual(wait_for("the curve", lambda: self.losses(job)), [[4, 3]])


if __name__ == "__main__":
    unittest.main()

"""The curves of real trainers are what TensorBoard shows for the same files, also after a crash that cut off the last record."""

import csv
import json
import shutil
import subprocess
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV

# Prints the scalars of each event file, as TensorBoard's reader gives them.
READ = """
import json, sys
from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator
from tensorboard.util.tensor_util import make_ndarray

def read(path):
    events = EventAccumulator(path, size_guidance={"tensors": 0}).Reload()
    tags = [it for it in events.Tags()["tensors"] if events.SummaryMetadata(it).plugin_data.plugin_name == "scalars"]
    return {tag: [(it.step, make_ndarray(it.tensor_proto).item()) for it in events.Tensors(tag)] for tag in tags}

print(json.dumps([read(it) for it in sys.argv[1:]]))
"""
# After a crash, each event file gets the start of one more record. A record that was whole before may already have been read.
TRAIN = 'python logging_trainers.py {} || {{ for it in $(find . -name "*tfevents*"); do head -c 20 $it >>$it; done; exit 1; }}'


def join(parts: list[tuple[str, list]]) -> dict:
    """Joins the points of successive runs. A run replaces the steps of a curve from its first on."""
    joined = {}
    for name, points in parts:
        joined[name] = [it for it in joined.get(name, []) if it[0] < points[0][0]] + [tuple(it) for it in points]
    return joined


class Trainers(ClusterTest):
    options = {"controllers": 1}

    def train(self, name: str, *flags: str) -> list[tuple[dict, Path]]:
        """Runs a trainer until it crashes, and resumes it. Returns the curves and the files of both jobs."""
        cluster, found = self.cluster, []
        shutil.copy(Path(__file__).with_name("logging_trainers.py"), cluster.cwd)
        flags = ("--files", "logging_trainers.py", "-e", f"PATH={VENV}/bin:/usr/bin:/bin", "-e", "CRASH_AT=7", *flags)
        first = cluster.submit(*flags, "--", "sh", "-c", TRAIN.format(name))
        cluster.drigs("wait", first, check=False, timeout=300)
        second = cluster.json("rerun", first, "--resume", "-e", "CRASH_AT=-1")["job_id"]
        cluster.drigs("wait", second, check=False, timeout=300)
        for job, state in (first, "FAILED"), (second, "COMPLETED"):
            self.assertEqual(cluster.state(job), state, cluster.drigs("logs", job).stdout)
            (task,) = cluster.json("results", job, "--curves")
            self.assertIsNone(task["error"])
            cluster.drigs("cp", f"{job}:.", job)
            curves = {it["name"]: list(zip(it["steps"], it["values"], strict=True)) for it in task["curves"]}
            found.append((curves, cluster.cwd / str(job)))
        return found

    def check_events(self, name: str, loss: str, steps: range) -> None:
        for curves, directory in self.train(name):
            files = sorted(directory.rglob("*tfevents*"), key=lambda it: it.name)
            read = json.loads(subprocess.check_output([VENV / "bin/python", "-c", READ, *files], stderr=subprocess.DEVNULL))
            tagged = [(path, *it) for path, tags in zip(files, read, strict=True) for it in tags.items()]
            # Lightning's placeholder is no result.
            tagged = [it for it in tagged if it[1] != "hp_metric"]
            expected = join([(f"{path.parent.name}/{tag}" if tag == "epoch_loss" else tag, points) for path, tag, points in tagged])
            self.assertEqual(curves, expected)
        self.assertEqual([step for step, _ in curves[loss]], list(steps))
        print(f"{name}: {sum(map(len, curves.values()))} points in {len(curves)} curves from {len(files)} files")

    def check_table(self, name: str, pattern: str, axis: str, points: int) -> None:
        curves, directory = self.train(name, "--results", pattern)[1]
        tables = [list(csv.DictReader(it.read_text().splitlines())) for it in sorted(directory.glob(pattern))]
        for column in "loss", "val_loss":
            last = {int(row[axis]): float(row[column]) for rows in tables for row in rows if row.get(column)}
            self.assertEqual(curves[column], sorted(last.items()))
        self.assertEqual(len(curves["loss"]), points)

    def test_pytorch(self) -> None:
        self.check_events("pytorch", "train/loss", range(12))

    def test_lightning(self) -> None:
        # Lightning skips one number when it resumes, also by hand.
        self.check_events("lightning", "loss", range(13))
        self.check_table("lightning", "csv/*/*/metrics.csv", "step", 13)

    def test_transformers(self) -> None:
        self.check_events("transformers", "train/loss", range(1, 13))
        curves, directory = self.train("transformers", "--results", "out/checkpoint-*/trainer_state.json")[1]
        history = json.loads((directory / "out/checkpoint-12/trainer_state.json").read_text())["log_history"]
        for name in "loss", "eval_loss":
            self.assertEqual(curves[name], [(it["step"], it[name]) for it in history if name in it])

    def test_keras(self) -> None:
        self.check_events("keras", "train/epoch_loss", range(12))
        self.check_table("keras", "log.csv", "epoch", 12)

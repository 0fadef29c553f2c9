"""The guide's recipes for TensorBoard, Weights & Biases and Optuna, with the real programs."""

import json
import re
import subprocess
from urllib.error import URLError

from cluster import ClusterTest
from drigs_testing import DRIGS, ROOT, TIMEOUT, VENV, wait_for
from storage_helpers import HTTP

PATH = f"{VENV}/bin:{DRIGS.parent}:/usr/bin:/bin"
LOG_SCALAR = """
import time
from tensorboard.summary import Writer

writer = Writer("runs")
writer.add_scalar("loss", 0.5, step=7)
writer.close()
print("written", flush=True)
time.sleep(600)
"""
TRAIN = """
import json, math, os, sys

with open(os.environ["DRIGS_RESULTS_FILE"], "w") as file:
    json.dump({"loss": (math.log10(float(sys.argv[2])) + 3) ** 2}, file)
"""


def recipe(heading: str) -> str:
    return re.search(rf"(?s)\n## {heading}\n.*?```\w+\n(.*?)```", (ROOT / "docs/guide/results.md").read_text())[1]


class Trackers(ClusterTest):
    options = {"controllers": 1}

    def submit(self, code: str, *flags: str) -> int:
        (self.cluster.cwd / "train.py").write_text(code)
        return self.cluster.submit("--files", "train.py", "-e", f"PATH={PATH}", *flags, "--", "python", "train.py")

    def test_tensorboard(self) -> None:
        cluster, job = self.cluster, self.submit(LOG_SCALAR)
        cluster.wait_for_output(job, "written")
        for line in recipe("TensorBoard").splitlines():
            command = line.removesuffix(" &").replace(" 12 ", f" {job} ").split()
            cluster.spawn(*command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        def scalars() -> list | None:
            try:
                with HTTP.open("http://localhost:6006/data/plugin/scalars/scalars?run=.&tag=loss", timeout=TIMEOUT) as response:
                    return json.load(response)
            except (URLError, ConnectionError):
                return None

        self.assertEqual([it[1:] for it in wait_for("TensorBoard", scalars)], [[7, 0.5]])
        cluster.drigs("cancel", job)
        cluster.wait_for_state(job, "CANCELLED")
        cluster.drigs("cp", f"{job}:runs", ".")
        self.assertEqual(len(list(cluster.cwd.glob("runs/events.out.tfevents.*"))), 1)

    def test_wandb_without_internet_access(self) -> None:
        self.cluster.drigs("secret", "set", "WANDB_API_KEY", input="0" * 40)
        code = f"import os, wandb\n{recipe('Weights & Biases')}run.log({{'loss': 0.5}})\nrun.finish()\n"
        flags = "--secret WANDB_API_KEY -e WANDB_MODE=offline -e WANDB_ERROR_REPORTING=false --artifacts wandb"
        job = self.submit(code, *flags.split())
        self.cluster.wait_for_state(job, "COMPLETED")
        self.cluster.drigs("cp", f"{job}:wandb", ".")
        self.assertIn(b"loss", (self.cluster.cwd / f"wandb/latest-run/run-drigs-{job}-0.wandb").read_bytes())

    def test_optuna(self) -> None:
        (self.cluster.cwd / "train.py").write_text(TRAIN)
        # The worker has no package index.
        code = recipe("Optuna").replace("project=True", f"files='train.py', env={{'PATH': '{PATH}'}}")
        check = "assert [it.value for it in study.trials] == [(math.log10(it.params['lr']) + 3) ** 2 for it in study.trials]"
        env = {"PYTHONPATH": str(ROOT / "python"), "DRIGS_URL": self.cluster.controllers[0].url}
        self.assertIn("{'lr': ", self.cluster.run(VENV / "bin/python", "-c", code + check, env=env).stdout)

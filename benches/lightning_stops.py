#!/usr/bin/env python3
"""Stops Lightning with two ranks many times, as a job and by hand in turns, and counts how often it saves, fails or hangs.

Lightning's handler of SIGTERM starts a collective call at an arbitrary point, so a stop can deadlock its ranks. By hand, rank 0 gets the
signal. Needs root, `ip` and `iptables`. DRIGS_BIN names the program.
"""

import argparse
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/support"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/remote"))
from cluster import Cluster
from drigs_testing import wait_for

GRACE, TIMEOUT = 15, 600
ENV = ["env", "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=lo"]
PROGRAM = """
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(8)))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

    def training_step(self, batch):
        if self.global_step == 5 and self.global_rank == 0:
            print("training", flush=True)
        return self.network(batch).square().mean()

class Save(lightning.pytorch.callbacks.OnExceptionCheckpoint):
    def on_exception(self, *args):
        super().on_exception(*args)
        print("saved", flush=True)

quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
trainer = lightning.Trainer(accelerator="cpu", strategy="ddp", devices=2, max_epochs=-1, callbacks=[Save("out")], **quiet)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(25_600, 256), 128))
"""


def wait_for_training(output: Callable[[], str]) -> None:
    wait_for("training to begin", lambda: "training\n" in output(), TIMEOUT, interval=1)
    time.sleep(random.random())


def classify(output: str, is_killed: bool) -> str:
    return "saved" if "saved" in output else "hung" if is_killed else "failed"


def as_job(cluster: Cluster, python: Path) -> str:
    job = cluster.submit("--files", "train.py", "-c", 2, "--grace", f"{GRACE}s", "--", *ENV, python, "train.py")

    def output() -> str:
        return str(cluster.drigs("logs", job, check=False).stdout)

    wait_for_training(output)
    cluster.drigs("cancel", job)
    cluster.wait_for_state(job, "CANCELLED")
    return classify(output(), "raise --grace" in output())


def by_hand(cluster: Cluster, python: Path) -> str:
    with tempfile.TemporaryDirectory() as directory, (log := Path(directory, "log")).open("w") as file:
        command = [*ENV, str(python), str(cluster.cwd / "train.py")]
        with subprocess.Popen(command, cwd=directory, env=cluster.base_env, stdout=file, stderr=file, start_new_session=True) as process:
            try:
                wait_for_training(log.read_text)
                process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(GRACE)
                return classify(log.read_text(), process.returncode is None)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("python", type=Path, help="an interpreter that has Lightning")
    parser.add_argument("--stops", type=int, default=20, help="number of stops of each kind")
    args = parser.parse_args()
    ways = {"as a job": as_job, "by hand": by_hand}
    counts: dict[str, Counter[str]] = {name: Counter() for name in ways}
    with Cluster(controllers=1, controller_args=["--lease", "60s"]) as cluster:
        (cluster.cwd / "train.py").write_text(PROGRAM)
        for _ in range(args.stops):
            for name, stop in ways.items():
                counts[name][outcome := stop(cluster, args.python.absolute())] += 1
                print(f"{name}: {outcome}", file=sys.stderr, flush=True)
    print("| | saved | failed | hung |\n|---|---|---|---|")
    for name, it in counts.items():
        print(f"| {name} | {it['saved']} | {it['failed']} | {it['hung']} |")


if __name__ == "__main__":
    main()

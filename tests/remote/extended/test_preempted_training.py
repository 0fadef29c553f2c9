"""Preempted Transformers and Lightning finish a save of 40 s under each launcher. Prints a table, with SIGTERM by hand for comparison."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV, wait_for

LAUNCHERS = {
    "python": "python train.py",
    "script": "bash job.sh",
    "uv": "uv run --offline --no-project python train.py",
    "torchrun": "torchrun --master-addr 127.0.0.1 train.py",
    "accelerate": "accelerate launch --cpu train.py",
}
ENV = ["env", f"PATH={VENV}/bin:/usr/bin:/bin", f"VIRTUAL_ENV={VENV}", "HF_HUB_OFFLINE=1", "OMP_NUM_THREADS=1"]
GRACE = 70


class PreemptedTraining(ClusterTest):
    options = {"controllers": 1, "controller_args": ["--lease", "60s"], "worker_args": ["--gpus", f"simulated:{len(LAUNCHERS)}xT4"]}

    def test_transformers(self):
        self.check("transformers", "trainer_state.json")

    def test_lightning(self):
        self.check("lightning", "on_exception.ckpt")

    def check(self, library, last_file):
        cluster, jobs, by_hand = self.cluster, {}, {}
        shutil.copy(Path(__file__).with_name("slowly_saving_training.py"), cluster.cwd / "train.py")
        (cluster.cwd / "job.sh").write_text('python train.py "$1" 2>&1 | tee train.log\necho done\n')
        flags = ["-G", 1, "--preemptible", "--grace", f"{GRACE}s", "--checkpoint-sync", "--files", "train.py", "--files", "job.sh"]
        for name, launcher in LAUNCHERS.items():
            command = [*ENV, *launcher.split(), library]
            job = jobs[name] = cluster.submit(*flags, "--", *command)
            self.addCleanup(cluster.drigs, "cancel", job, check=False)
            wait_for(name, lambda job=job: "training\n" in cluster.drigs("logs", job, check=False).stdout, 600, interval=2)
            by_hand[name] = self.start_by_hand(command, cluster.cwd / library / name)
        for process in by_hand.values():
            process.terminate()
        urgent = cluster.submit("-G", len(LAUNCHERS), "--priority", 10, "--", "sleep", 600)
        # The runs by hand get the same time, and some never end.
        time.sleep(GRACE)
        cluster.wait_for_state(urgent, "RUNNING")
        for name, job in jobs.items():
            is_stored = last_file in str(cluster.json("artifacts", "--checkpoint", job))
            is_saved = any((cluster.cwd / library / name).rglob(last_file))
            print("", library, name, *("saved" if it else "lost" for it in (is_stored, is_saved)), "", sep=" | ", flush=True)
            output = cluster.drigs("logs", job, "--attempt", 1).stdout.replace("  ", "")
            with self.subTest(name):
                self.assertTrue(is_stored and "loaders: 2" in output, output)
        cluster.drigs("cancel", *jobs.values(), urgent)

    def start_by_hand(self, command, directory):
        def kill():
            # torchrun ends its ranks itself.
            process.terminate()
            process.wait(GRACE)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        directory.mkdir(parents=True)
        log, env = (directory / "log", {**self.cluster.env, "DRIGS_CHECKPOINT_DIR": directory})
        with log.open("w") as output:
            process = subprocess.Popen(command, cwd=self.cluster.cwd, env=env, stdout=output, stderr=output, start_new_session=True)
        self.addCleanup(kill)
        wait_for("the run by hand", lambda: "training\n" in log.read_text(), 600, interval=1)
        return process

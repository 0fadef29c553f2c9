"""Real training libraries are killed ten times, continue on new machines, and end with the weights of an uninterrupted run."""

import json
import os
import random
import re
import shutil
import signal
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV, wait_for

# About how often one save of each library changes the directory.
LIBRARIES = {"transformers": 14, "lightning": 3, "accelerate": 10, "dcp": 35}
SEED = int(os.environ.get("DRIGS_TEST_SEED", "1"))
KILLS = 10
# Four processes import their libraries at once.
TIMEOUT = 900


class LibrariesResume(ClusterTest):
    options = {"controllers": 1, "controller_args": ["--lease", "10s"]}

    def submit(self, library: str, moments: list[tuple[int, int]]) -> int:
        flags = ["--checkpoint-sync", "--files", "train.py", "--artifacts", "weights.json", "--retry", KILLS, "--lost-after", "10m"]
        env = ["-e", "HF_HUB_OFFLINE=1", "-e", "OMP_NUM_THREADS=1"]
        return self.cluster.submit(*flags, *env, "--", VENV / "bin/python", "train.py", library, json.dumps(moments))

    def expect(self, job: int, attempt: int, pattern: str) -> re.Match[str]:
        def find() -> re.Match[str] | None:
            output = self.cluster.drigs("logs", job, "--attempt", attempt, check=False).stdout
            self.assertNotRegex(output, "Traceback|drigs: .*checkpoint", f"seed {SEED}")
            return re.search(f"^attempt {attempt} {pattern}$", output, re.MULTILINE)

        return wait_for(f"attempt {attempt} of job {job} to print {pattern!r}", find, TIMEOUT)

    def is_stored(self, job: int, step: int) -> bool:
        saved = json.loads(self.cluster.drigs("cp", "--checkpoint", f"{job}:saved.json", "-", check=False).stdout or "{}")
        if saved.get("step") != step:
            return False
        listing = str(self.cluster.json("artifacts", "--checkpoint", job))
        return all(repr(name) in listing for name in saved["files"])

    def replace_machine(self, pids: dict[int, int], crash_first: bool) -> None:
        """With `crash_first`, the worker sees its jobs die, and uploads once more before its disk is lost."""
        cluster, worker = self.cluster, self.cluster.workers[-1]
        if crash_first:
            cluster.drigs("worker", "drain", worker.name)
            for pid in pids.values():
                os.kill(pid, signal.SIGKILL)
            wait_for("the jobs to end", lambda: all(cluster.state(job) != "RUNNING" for job in pids))
        worker.destroy()
        if not crash_first:
            wait_for(
                "the worker to be forgotten", lambda: cluster.drigs("worker", "delete", "-y", worker.name, check=False).returncode == 0
            )
        cluster.add_worker()

    def weights(self, job: int) -> list[object]:
        wait_for(f"job {job} to end", lambda: self.cluster.state(job) in ("COMPLETED", "FAILED"), TIMEOUT)
        self.assertEqual(self.cluster.state(job), "COMPLETED", self.cluster.drigs("logs", job).stdout)
        return json.loads(self.cluster.drigs("cp", f"{job}:weights.json", "-").stdout)

    def test_the_final_and_the_best_weights_are_those_of_an_uninterrupted_run(self) -> None:
        shutil.copy(Path(__file__).with_name("interrupted_training.py"), self.cluster.cwd / "train.py")
        references = [self.submit(library, []) for library in LIBRARIES]
        expected = [self.weights(job) for job in references]
        rng = random.Random(SEED)
        plans = [[(3 * n - rng.randrange(2), rng.randrange(most + 2)) for n in range(1, KILLS + 1)] for most in LIBRARIES.values()]
        jobs = {self.submit(library, plan): plan for library, plan in zip(LIBRARIES, plans, strict=True)}
        stops: dict[int, list[str]] = {job: [] for job in jobs}

        for attempt in range(1, KILLS + 1):
            pids = {}
            for job, plan in jobs.items():
                stored = plan[attempt - 2][0] if attempt > 1 else 0
                self.assertIn(int(self.expect(job, attempt, r"resumed from (\d+)")[1]), [stored, stored + 1], f"job {job}, seed {SEED}")
                pids[job] = int(self.expect(job, attempt, r"saved, pid (\d+)")[1])
                step = plan[attempt - 1][0]
                wait_for(f"step {step} of job {job} to be stored", lambda job=job, step=step: self.is_stored(job, step))
                os.kill(pids[job], signal.SIGUSR1)
            for job in jobs:
                stops[job].append(self.expect(job, attempt, r"stopped (\w+) a save, pid \d+")[1])
            self.replace_machine(pids, crash_first=attempt % 2 == 0)

        for library, job, (final, best) in zip(LIBRARIES, jobs, expected, strict=True):
            with self.subTest(library=library, seed=SEED, stops=stops[job]):
                self.assertNotEqual(final, best)
                self.assertGreaterEqual(stops[job].count("during"), 3)
                self.assertEqual(self.weights(job), [final, best])

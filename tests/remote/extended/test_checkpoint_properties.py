"""The promises of checkpoint sync, with generated writers, link speeds and kills. DRIGS_TEST_SEED selects them.

Every restored file but a temporary one is a version that the job wrote whole, or a prefix of an open one, and all are of one instant.
A finished save is stored within BOUND. A success stores everything.
"""

import json
import os
import random
import re
import shutil
import signal
import tempfile
import time
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import wait_for
from generated_writer import STYLES, verify
from slow_link import limit_uplink

SEED = int(os.environ.get("DRIGS_TEST_SEED", "1"))
JOBS = 12
# The manual's bound: a minute's delay, a pause of 30 s, and two uploads. Those of all jobs take 30 s on the slowest link.
BOUND = 60 + 30 + 2 * 30
KILLS = ["kill", "requeue", "lose"]


def generate(rng, number):
    return {
        "style": STYLES[number % len(STYLES)],
        "artifact": rng.choice(["rename", "in place", "preserved time"]),
        "name": rng.choice(["model.bin", "last.ckpt", "state"]),
        "below": rng.choice(["", "", "run", "version_0"]),
        "open": rng.choice([os.devnull, "metrics.h5", "study.db"]),
        "size": rng.choice([100, 200_000, 1_500_000]),
        "pause": rng.choice([0.5, 3, 7]),
        "attempts": len(KILLS) + 1,
    }


def newest(versions, name):
    return max((it for path, it in versions.items() if Path(path).name == name), default=0)


class CheckpointProperties(ClusterTest):
    options = {"controllers": 1, "controller_args": ["--lease", "20s"]}

    def stored(self, job, path, *flags):
        with tempfile.TemporaryDirectory(dir=self.cluster.cwd) as directory:
            self.cluster.drigs("cp", *flags, f"{job}:{path}", f"{directory}/copy", check=False)
            return verify(Path(directory, "copy"))

    def assert_one_instant(self, versions, case):
        best, last = newest(versions, "best.pt"), newest(versions, case["name"])
        # The artifact is saved first, and each attempt starts at a round version.
        self.assertTrue(best - last in (0, 1) or (best > last and best % 10_000 == 0), (versions, case))
        if case["open"] != os.devnull:
            self.assertIn(newest(versions, case["open"]) - newest(versions, "train.log"), (0, 1), (versions, case))

    def report(self, job, attempt, pattern):
        def find():
            output = self.cluster.drigs("logs", job, "--attempt", attempt, check=False).stdout
            self.assertNotIn("Traceback", output, self.cases[job])
            return re.search(pattern, output, re.MULTILINE)

        return map(json.loads, wait_for(f"job {job} to print {pattern}", find, interval=1).groups())

    def test_generated_writers(self):
        cluster, rng = self.cluster, random.Random(SEED)
        shutil.copy(Path(__file__).with_name("generated_writer.py"), cluster.cwd / "writer.py")
        flags = ["--checkpoint-sync", "--files", "writer.py", "--artifacts", "out", "--retry", 3, "-c", "0.1", "--lost-after", "10m"]
        cases = [generate(rng, it) for it in range(JOBS)]
        self.cases = {cluster.submit(*flags, "--", "python3", "writer.py", json.dumps(it)): it for it in cases}
        limit_uplink(cluster.workers[-1], rng.choice([5, 10]))
        known = dict.fromkeys(self.cases, 0)
        for attempt, kill in enumerate([*rng.sample(KILLS, len(KILLS)), None], 1):
            pids = []
            for job, case in self.cases.items():
                (restored, artifacts), pid = self.report(job, attempt, r"^restored (.*) pid (\d+)$")
                self.assertGreaterEqual(newest(restored, case["name"]), known[job], case)
                self.assertEqual("best.pt" in artifacts, attempt > 1, case)
                self.assert_one_instant(restored | artifacts, case)
                pids.append(pid)
            if not kill:
                break
            began = time.monotonic()
            while behind := {job: it for job, it in self.cases.items() if known[job] < attempt * 10_000}:
                self.assertLess(time.monotonic() - began, BOUND, f"no save of attempt {attempt} is stored: {behind}")
                time.sleep(3)
                for job, case in behind.items():
                    version = newest(self.stored(job, "", "--checkpoint"), case["name"])
                    self.assertGreaterEqual(version, known[job], case)
                    known[job] = version
            print(f"attempt {attempt}: all stored after {time.monotonic() - began:.0f} s; then {kill}", flush=True)
            time.sleep(rng.uniform(0, 7))
            self.interrupt(kill, pids, rng)
        for job, case in self.cases.items():
            cluster.wait_for_state(job, "COMPLETED")
            (left,) = self.report(job, attempt, "^left (.*)$")
            self.assertEqual([self.stored(job, "", "--checkpoint"), self.stored(job, "out")], left, case)

    def test_the_owner_is_warned_when_the_link_cannot_keep_up(self):
        worker = self.cluster.add_worker()
        limit_uplink(worker, 2)
        script = "head -c 40M /dev/urandom >$DRIGS_CHECKPOINT_DIR/step-1; sleep 600"
        job_file = {"execution": {"entrypoint": script}, "checkpoint": {"sync": True, "interval": "1m"}}
        (self.cluster.cwd / "job.json").write_text(json.dumps(job_file))
        job = self.cluster.submit("-l", f"worker={worker.name}", "--chdir", "/", "job.json")
        wait_for("the warning", lambda: "fell behind" in str(self.cluster.json("inspect", job)), 300, interval=3)

    def interrupt(self, kill, pids, rng):
        cluster, worker = self.cluster, self.cluster.workers[-1]
        if kill == "lose":
            worker.destroy()
            wait_for("the loss", lambda: cluster.drigs("worker", "delete", "-y", worker.name, check=False).returncode == 0, interval=1)
            limit_uplink(cluster.add_worker(), rng.choice([5, 100]))
        for job, pid in zip(self.cases, pids, strict=True):
            if kill == "kill":
                os.kill(pid, signal.SIGKILL)
            elif kill == "requeue":
                cluster.drigs("requeue", job)

"""A job with `--setup` that is resumed after each of its steps ends with the directory of one run by hand."""

import random
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from histories.lab import chosen_seeds
from project_helpers import ProjectTest, on, sh, until_exists

UPLOAD = {"config": "uploaded\n", "packed": "data\n", "run": "true\n", "src/main": "code\n"}
# None of these can run twice in one directory.
SETUPS = [
    "mkdir lib; echo code >lib/code",
    "mkdir -p todo/more; echo a >todo/a; echo b >todo/more/b",
    "echo 0 >count",
    "echo prepared >>config; chmod +x run",
    "mv packed data",
    "mv src source",
    "rm -f db-wal; echo empty >db",
]
STEPS = [
    "echo step >>count",
    "rm todo/a",
    "mv todo/more done",
    "rm -r todo",
    "mkdir -p todo lib/cache; echo new >todo/c; echo cached >lib/cache/code",
    "mv lib library",
    "echo more >>data",
    "rm data; mkdir data",
    "mkdir -p work/part; echo result >>work/part/x",
    "rm -rf work.old; mv work work.old",
    "rm src/main",
    "echo row >>config",
    "mv data packed",
    "mkdir -p src; echo row >>src/new",
    "echo row >>db-wal",
    "if [ db -nt result ] || [ ! -e result ]; then echo built >>result; fi",
    "mkdir -p sealed; chmod 700 sealed; echo key >>sealed/key; chmod 500 sealed",
]
SHOW = "echo got $(find . -mindepth 1 -printf '%p:%y ' | tr ' ' '\\n' | sort) $(find . -type f | sort | xargs cat) $(test -x run && echo x)"


def history(seed):
    """Returns a setup, and four steps. A step may fail on a missing file."""
    rng = random.Random(seed)
    steps = [f"({'; '.join(rng.sample(STEPS, 3))}) 2>/dev/null || true" for _ in range(4)]
    # A job that has left nothing cannot be resumed.
    return "; ".join(rng.sample(SETUPS, 5)), [f"touch begun; {steps[0]}", *steps[1:]]


class ResumedSetup(ProjectTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.workers = [cls.add_worker(has_tools=False, per_user=it) for it in (False, True)]

    def setUp(self):
        super().setUp()
        self.write(UPLOAD)

    def check(self, run, seeds):
        def compare(seed):
            setup, steps = history(seed)
            with tempfile.TemporaryDirectory() as copy:
                script = "\n".join([f"cp -r {self.dir}/. .", setup, *steps, SHOW])
                expected = subprocess.run(["sh", "-ec", script], cwd=Path(copy), check=True, capture_output=True, text=True).stdout
            job = run(["--files", ".", "-c", "0.1", "--setup", setup], [*steps, SHOW], seed)
            self.assertEqual(self.got(job), [expected.removeprefix("got ").strip()], f"seed {seed}: {setup}; {steps}")

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(compare, chosen_seeds(seeds)))

    def chain(self, flags, steps, seed):
        job = self.cluster.submit(*flags, *sh(steps[0]))
        for number, step in enumerate(steps[1:]):
            self.finish(job)
            job = self.cluster.json("rerun", job, "--resume", *on(self.workers[(seed + number) % 2]), *sh(step))["job_id"]
        return job

    def test_from_output_files(self):
        self.check(self.chain, [*range(5), 109])

    def test_from_snapshots(self):
        self.check(lambda flags, *more: self.chain([*flags, "--resumable"], *more), range(6, 12))

    def test_in_the_directory_of_the_last_attempt(self):
        def requeue(flags, steps, seed):
            cases = "\n".join(f"{number}) {step};;" for number, step in enumerate(steps, 1))
            pause = f"[ $DRIGS_ATTEMPT = {len(steps)} ] || {{ echo paused $DRIGS_ATTEMPT; sleep 600 & wait; }}"
            script = f"trap 'exit 0' TERM; case $DRIGS_ATTEMPT in\n{cases}\nesac; {pause}"
            job = self.cluster.submit(*flags, "--resumable", *on(self.workers[seed % 2]), *sh(script))
            for number in range(1, len(steps)):
                self.wait_for_log(job, f"paused {number}")
                self.cluster.drigs("requeue", job)
            self.finish(job)
            self.assertIn(f"continuing from the files of attempt {job}.0.4", self.logs(job))
            return job

        self.check(requeue, range(12, 18))

    def test_a_new_setup_sees_the_restored_files(self):
        job = self.cluster.submit("--files", ".", "--setup", "true", *sh("echo old >model"))
        resumed = self.cluster.json("rerun", job, "--resume", "--setup", "echo converted >>model", *sh("echo got $(cat model)"))
        self.assertEqual(self.got(resumed["job_id"]), ["old converted"])

    def test_an_interrupted_setup_leaves_nothing_to_the_next_attempt(self):
        setup = f"mkdir lib; echo part >lib/code; echo cloning; [ $DRIGS_ATTEMPT != 1 ] || {until_exists('never')}; echo rest >>lib/code"
        job = self.cluster.submit("--files", ".", "--resumable", "--setup", setup, *sh("echo got $(cat lib/code)"))
        self.wait_for_log(job, "cloning")
        self.cluster.drigs("requeue", job)
        self.assertEqual(self.got(job), ["part rest"])

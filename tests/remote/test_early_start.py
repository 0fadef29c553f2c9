"""The promise: a resumed job that starts before its files are stored finds exactly what the original left, and does not change that."""

import json

from drigs_testing import wait_for
from project_helpers import ProjectTest, on, sh
from slow_link import limit_uplink, transferred

#: With a seed, writes generated files. Then prints what the directory has.
PROGRAM = """
import hashlib, json, os, random, sys
from pathlib import Path

for rng in map(random.Random, sys.argv[1:]):
    Path("model").write_bytes(rng.randbytes(17 << 20))
    os.remove("uploaded")
    for number in range(60):
        path = Path("runs", str(rng.randrange(5)), f"{number} \\u00e9")
        path.parent.mkdir(parents=True, exist_ok=True)
        kind = rng.randrange(6)
        if kind == 0:
            os.link("model", path)
        elif kind == 1:
            path.symlink_to(rng.choice(["../../model", "/etc/passwd", "missing"]))
        elif kind == 2:
            path.mkdir(0o750)
        else:
            path.write_bytes(rng.randbytes(rng.choice([0, 1, 5000])))
            os.truncate(path, path.stat().st_size + rng.choice([0, 0, 3 << 20]))
            os.utime(path, ns=(0, rng.randrange(10**18)))
            path.chmod(rng.choice([0o400, 0o644, 0o755]))

def describe(it):
    found = it.lstat()
    if it.is_symlink():
        return os.readlink(it)
    if it.is_dir():
        return found.st_mode
    is_sparse = found.st_blocks * 512 < found.st_size
    return [found.st_mode, found.st_mtime_ns, found.st_nlink, is_sparse, hashlib.sha1(it.read_bytes()).hexdigest()]

print("got", json.dumps({str(it): describe(it) for it in sorted(Path().rglob("*")) if it.suffix != ".py"}))
"""
SHOW = ["--", "/usr/bin/python3", "main.py"]


class EarlyStart(ProjectTest):
    def original(self):
        """Runs a job on a new worker, whose link then needs more than two minutes for the output files. Returns what the job left."""
        # With an earlier seed, the store would already have the chunks.
        seed = len(self.cluster.workers)
        self.pool = f"pool={seed}"
        self.worker = self.add_to_pool()
        self.write({"main.py": PROGRAM, "uploaded": ""})
        self.job = self.cluster.submit("--files", ".", "-l", self.pool, *SHOW, seed)
        left = self.found(self.job)
        limit_uplink(self.worker, 1)
        return left

    def add_to_pool(self):
        worker = self.add_worker("--label", self.pool, has_tools=False, per_user=True)
        self.addCleanup(worker.destroy)
        return worker

    def resume(self, *flags):
        return self.cluster.json("rerun", self.job, "--resume", *flags)["job_id"]

    def found(self, job):
        return json.loads(self.got(job)[-1])

    def is_stored(self):
        return any(it["is_stored"] for it in self.cluster.json("artifacts", "--output-files", self.job))

    def test_generated_directories(self):
        for number in range(2):
            with self.subTest(number):
                left = self.original()
                self.assertEqual(self.found(self.resume(*sh("/usr/bin/python3 main.py; printf x 1<>model; rm -rf runs"))), left)
                self.assertEqual(self.found(self.resume(*SHOW)), left)
                self.assertFalse(self.is_stored())

    def test_new_code_starts_early_only_if_it_cannot_conflict(self):
        self.original()
        self.write({"main.py": "import os; print('got', os.path.getsize('model'))", "model": "mine"})
        self.assertEqual(self.got(self.resume("--files", ".", "--prefer-upload", *SHOW)), ["4"])
        self.assertFalse(self.is_stored())
        self.worker.shell("tc qdisc del dev eth0 root")
        self.cluster.drigs("rerun", self.job, "--resume", "--files", ".", check=False)
        refused = self.finish(max(int(it["job_id"]) for it in self.cluster.json("jobs", "--all")), "FAILED").ended
        self.assertEqual(refused.reason, "DEPENDENCY_FAILED")

    def test_a_job_that_cannot_start_there_moves_to_another_worker(self):
        self.original()
        other = self.add_to_pool()
        other.shell("cp /bin/true /var/tmp/program")
        job = self.resume("--", "/var/tmp/program")
        wait_for(lambda: self.explain(job), lambda: "output files that it needs" in self.explain(job))
        self.worker.shell("tc qdisc del dev eth0 root")
        self.assertEqual(self.ran_on(job), [other.name])

    def test_the_files_are_still_stored_for_a_retry_elsewhere_and_for_later_jobs(self):
        left = self.original()
        job = self.resume(*sh("[ $DRIGS_ATTEMPT != 1 ] || { echo early; sleep 1000; }; /usr/bin/python3 main.py"))
        self.wait_for_log(job, "early")
        other = self.add_to_pool()
        self.cluster.drigs("worker", "drain", self.worker.name, token=self.cluster.secret)
        self.cluster.drigs("requeue", job)
        wait_for(lambda: self.explain(job), lambda: "output files that it needs" in self.explain(job))
        self.worker.shell("tc qdisc del dev eth0 root")
        self.assertEqual((self.found(job), self.ran_on(job), self.is_stored()), (left, [other.name], True))
        self.cluster.drigs("worker", "resume", self.worker.name, token=self.cluster.secret)
        received = transferred(self.worker, "received")
        self.assertEqual(self.found(self.resume(*on(self.worker), *SHOW)), left)
        self.assertLess(transferred(self.worker, "received") - received, 4 << 20)

"""A container that borrows its upload finds exactly the upload, and the lender still shows what it left."""

import random
import shutil
import subprocess
import tempfile
from pathlib import Path

from apptainer_helpers import ApptainerTest, on, sh
from docker_worker import add_docker_worker

PARTS = [f"data/part{number}" for number in range(10)]
DESCRIBE = "find . -type f -exec stat -c '%n %h %Y' {} + | sort; find . -type f -exec md5sum {} + | sort"
CHANGE = """printf ! | dd of=data/part0/0 conv=notrunc 2>/dev/null; mv data/part1 moved; ln data/part2/0 linked; rm data/part3/0
    echo new >data/part4/result"""


def contents(top):
    return {it.relative_to(top): it.is_dir() or it.read_text() for it in top.rglob("*")}


class Containers(ApptainerTest):
    def check(self, worker, image):
        top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        project = top / "project"
        for part in PARTS:
            (project / part).mkdir(parents=True)
            for number in range(50):
                # The length gives each part chunks of its own.
                (project / part / str(number)).write_text(random.Random(f"{part}{number}").randbytes(4000).hex())
        by_hand = shutil.copytree(project, top / "by-hand")
        expected = subprocess.check_output(["sh", "-ec", f"{DESCRIBE}; {CHANGE}"], cwd=by_hand, text=True).splitlines()

        jobs, last = [], set()
        for _ in range(3):
            script = f"echo $(find . -type f -exec stat -c %i {{}} +); {DESCRIBE}; {CHANGE}"
            jobs.append(self.submit(*on(worker), "--files", ".", *sh(script), image=image, cwd=project))
            inodes, *found = self.output(jobs[-1])
            self.assertEqual(sorted(found), sorted(expected))
            self.assertGreaterEqual(len(set(inodes.split()) & last), len(last) // 4, "the files were copied")
            last = set(inodes.split())
        for job in jobs:
            self.cluster.drigs("cp", f"{job}:", top / str(job))
            self.assertEqual(contents(top / str(job)), contents(by_hand))

    def test_docker(self):
        worker = add_docker_worker(self.cluster, ["--run-as", "nobody"])
        self.cluster.wait_for_worker(worker)
        self.check(worker, "small")

    def test_apptainer_without_root(self):
        self.check(self.own, self.small)

    def test_apptainer_as_another_account(self):
        self.check(self.root, self.small)

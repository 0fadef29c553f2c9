"""A job resolves once. Its other tasks, nodes and reruns get the same packages, and need no index for what their worker has."""

import tempfile
import time
from pathlib import Path

from builds.project import BACKEND, BUILD_SYSTEM
from project_helpers import RealToolsTest, on, sh, until_exists

MAIN = ["--", "python", "main.py"]
OUTAGE = "the package index could not be reached"


class PackageLists(RealToolsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.index.static = Path(cls.cluster.enter_context(tempfile.TemporaryDirectory()))
        cls.index.page_cache = "max-age=600"

    def setUp(self):
        super().setUp()
        self.addCleanup(setattr, self.index, "is_up", True)

    def require(self, package):
        """Its later versions are older than every job, so only the list keeps them out."""
        self.index.add_wheel(package)
        self.write({"requirements.txt": package, "main.py": f"import {package}\nprint('got', {package}.VERSION, flush=True)"})

    def push(self, name, value):
        """Commits to a repository with the package `name`, and returns the commit."""
        directory = self.index.static / name
        directory.mkdir(exist_ok=True)
        for path, text in {"pyproject.toml": BUILD_SYSTEM, "backend.py": BACKEND, "metadata.txt": name, "kernel.txt": value}.items():
            (directory / path).write_text(text)
        script = "git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm work; git update-server-info"
        return self.cluster.run("sh", "-ec", f"cd {directory}; {script}; git rev-parse HEAD").stdout.strip()

    def rerun(self, job, *flags):
        return self.cluster.drigs("rerun", "--parsable", job, *flags).stdout.strip()

    def test_later_tasks_and_other_workers_get_the_first_resolution(self):
        """apache/airflow#41328, pypa/pip#824: a cached environment and a new one had other versions and commits."""
        self.require("moving")
        first, url = self.push("branch", "first"), self.index.url.replace("//", "//ann:hunter2@")
        self.write({"requirements.txt": f"moving\ngit+{url}/static/branch/.git#egg=branch"})
        self.write({"main.py": "import branch, moving\nprint('got', moving.VERSION, branch.VALUE[:5], flush=True)"})
        job = self.submit("-a", "0-1%1", *sh(f"python main.py; {until_exists('moved')}"))
        self.wait_for_log(f"{job}.0", "got ")
        self.index.add_wheel("moving", "2.0")
        self.push("branch", "later")
        asked = len(self.index.requests)
        for worker in self.worker, self.other:
            (worker.dir / "scratch/moved").touch()
        self.assertEqual((self.got(job), self.index.requests[asked:]), (["1.0 first"] * 2, []))

        listed = self.cluster.drigs("inspect", "--packages", job).stdout
        self.assertEqual(listed, f"branch @ git+{self.index.url}/static/branch/.git@{first}\nmoving==1.0\n")
        self.assertEqual(self.cluster.json("inspect", job)["packages"][0]["lines"], listed.splitlines())
        self.assertIn("are private", self.cluster.error("inspect", "--packages", job, token=self.bob))

        held = self.rerun(f"{job}.0", "--hold")
        self.cluster.drigs("cancel", held)
        self.write({"requirements.txt": "# A comment changes nothing.\n" + (self.dir / "requirements.txt").read_text()})
        self.assertEqual(self.got(self.rerun(held, "--project", *on(self.other), "-e", "LR=2")), ["1.0 first"])
        self.assertEqual(self.got(self.rerun(f"{job}.0", "--resolve-at", "now")), ["2.0 later"])
        self.write({"requirements.txt": (self.dir / "requirements.txt").read_text().replace("moving\n", "moving>=1\n")})
        self.assertEqual(self.got(self.rerun(f"{job}.0", "--project")), ["2.0 later"])

    def test_the_nodes_of_a_job_resolve_once(self):
        self.require("paired")
        job = self.cluster.submit("--project", *self.flags, "--nodes", "2", *MAIN)
        self.assertEqual(self.got(job), ["1.0"] * 2)
        self.assertEqual(len(self.cluster.json("inspect", job)["packages"]), 1)
        # One resolution, and an installation on each node.
        self.assertEqual(self.index.requests.count("/simple/paired/"), 3)

    def test_requirements_that_a_build_computes_can_change(self):
        self.index.add_wheel("computed")
        self.index.add_wheel("computed", "2.0")
        own = {"pyproject.toml": BUILD_SYSTEM, "backend.py": BACKEND, "kernel.txt": "1"}
        self.write({**own, "metadata.txt": "own\ncomputed<2", "main.py": "import computed\nprint('got', computed.VERSION)"})
        job = self.submit(*MAIN)
        self.assertEqual(self.got(job), ["1.0"])
        self.write({"metadata.txt": "own\ncomputed>=2"})
        self.assertEqual(self.got(self.rerun(job, "--project")), ["2.0"])

    def test_an_archive_is_pinned_by_its_contents(self):
        """astral-sh/uv#16617: a wheel that was rebuilt under the same name was not installed."""
        wheels = self.worker.dir / "scratch/wheels"
        self.write({"main.py": "import rebuilt\nprint('got', rebuilt.VALUE[:3])"})
        build = f"import backend; backend.build_wheel('{self.index.static}'); backend.build_wheel('{wheels}')"
        wheels.mkdir()
        name = "rebuilt-1-py3-none-any.whl"
        for line in f"{self.index.url}/static/{name}", f"/var/tmp/wheels/{name}", "--find-links /var/tmp/wheels\nrebuilt":
            for value in "old", "new":
                self.write({"lib/backend.py": BACKEND, "lib/metadata.txt": "rebuilt", "lib/kernel.txt": value, "requirements.txt": line})
                self.cluster.run("sh", "-c", 'cd lib; python3 -Bc "$0"', build)
                job = self.submit(*MAIN)
                self.assertEqual(self.got(job), [value], f"{line}\n{self.logs(job)}")

    def test_during_an_outage_a_job_gets_the_last_list_or_waits(self):
        self.require("needed")
        self.assertEqual(self.got(self.submit(*MAIN)), ["1.0"])
        self.index.add_wheel("needed", "2.0")
        self.index.is_up = False
        job = self.submit("-a", "0-1", "-e", "LR=2", *MAIN)
        self.assertEqual((self.got(job), [OUTAGE in self.logs(f"{job}.{it}") for it in "01"]), (["1.0"] * 2, [True] * 2))

        # Neither another user's list nor that of other requirements is used.
        others = self.cluster.submit("--project", *on(self.worker), *self.flags, *MAIN, token=self.bob)
        self.start_failure(others)
        explained = self.cluster.drigs("explain", others, token=self.bob).stdout
        self.assertIn("cannot reach the package index", explained + self.logs(others))
        self.write({"requirements.txt": "needed>=1"})
        waiting = self.submit("-e", "BUILD_INDEX_TIMEOUT=100s", *MAIN)
        self.wait_for_log(waiting, "trying again for 1m40s")
        self.index.is_up = True
        self.assertEqual((self.got(waiting), OUTAGE in self.logs(waiting)), (["2.0"], False))

    def test_a_sweep_that_builds_twice_names_the_flag(self):
        own = {"pyproject.toml": BUILD_SYSTEM, "backend.py": BACKEND, "metadata.txt": "swept", "kernel.txt": "1"}
        self.write({**own, "main.py": "import os, swept\nprint('got', swept.VALUE, os.environ['SCALE'])"})
        for flags, built in ([], ["1", "2"]), (["--build-once"], ["None", "None"]):
            job = self.submit("--sweep", "SCALE=1,2", "--max-running", "1", *flags, *MAIN)
            self.assertEqual(self.got(job), [f"1/cpu/{it} {number}" for number, it in enumerate(built, 1)])
            self.assertEqual(["add --build-once" in self.logs(f"{job}.{it}") for it in "01"], [False, not flags])

    def test_a_build_that_make_skips_is_not_reused_after_an_edit(self):
        """Such a build opens neither the source nor the program."""
        skipping = BACKEND.replace("    name, *requires", '    os.system("make -s")\n    name, *requires')
        self.write({"pyproject.toml": BUILD_SYSTEM, "backend.py": skipping, "metadata.txt": "made", "kernel.txt": "1"})
        self.write({"Makefile": "solver: solver.c\n\tcc -o solver solver.c"})
        for value in 1, 2:
            self.write({"solver.c": f"int main() {{ return {value}; }}"})
            if value == 1:
                self.cluster.run("make", "-s")
                time.sleep(0.02)
            self.assertEqual(self.got(self.submit(*sh("./solver || echo got $?"))), [str(value)])

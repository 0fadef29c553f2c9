"""The base of the tests that run unmodified programs from PyPI."""

import subprocess
import tempfile
from pathlib import Path

from drigs_testing import TIMEOUT, wait_for
from harness import SlurmTest

PROGRAMS = Path(__file__).resolve().parent / "programs"


class ToolTest(SlurmTest):
    venv = None

    def run_with_failover(self, *command, paused=1):
        """Runs a command, kills the leader once `paused` processes wait in `pause.midway`, and returns the command's stdout."""
        cluster = self.cluster
        self.assertTrue((self.venv / "bin/python3").exists(), f"{self.venv} is missing; .ci/tools and .ci/extended install it")
        env = {
            "PATH": f"{self.venv}/bin:{cluster.env['PATH']}",
            "PYTHONPATH": str(PROGRAMS),
            "PYTHONDONTWRITEBYTECODE": "1",
            "TEST_DIRECTORY": str(cluster.cwd),
        }
        with tempfile.TemporaryFile("w+") as stdout:
            process = cluster.spawn(*command, env=env, stdin=subprocess.DEVNULL, stdout=stdout, stderr=self.create("command.err"))
            try:
                wait_for("the pause", lambda: process.poll() is not None or len(list(cluster.cwd.glob("midway-*"))) >= paused)
                self.assertIsNone(process.poll(), "the command ended before the pause")
                cluster.kill_leader()
                (cluster.cwd / "continue").touch()
                self.assertEqual(process.wait(3 * TIMEOUT), 0)
                wait_for("all jobs to end", lambda: not cluster.out("squeue", "--noheader"))
            except (AssertionError, subprocess.TimeoutExpired) as error:
                process.kill()
                cluster.run("scancel", "--user=root", check=False)
                logs = sorted(path for path in cluster.cwd.rglob("*") if path.suffix in (".out", ".err", ".log"))
                self.fail("".join([str(error), *(f"\n--- {path}\n{path.read_text()[-3000:]}" for path in logs)]))
            stdout.seek(0)
            return stdout.read()

    def create(self, name):
        file = (self.cluster.cwd / name).open("w")
        self.addCleanup(file.close)
        return file

"""The README's examples run as they are printed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from drigs_testing import TOOLS
from local import controller
from test_original import AWAIT_SIGNAL, SIGNAL_WAIT

README = Path(__file__).parents[1] / "README.md"
TRAIN = """import os, pathlib, sys
print("trained", *sys.argv[1:])
pathlib.Path(os.environ["DRIGS_RESULTS_FILE"]).write_text('{"loss": 0.5}')
"""

# The shared server, which starts after all test modules are loaded, needs uv for the example of a project.
os.environ.setdefault("DRIGS_TOOLS_DIR", str(TOOLS / "conda/bin"))


class Readme(unittest.TestCase):
    def test_examples(self) -> None:
        examples = re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL)
        self.assertEqual(len(examples), 5)
        env = {**os.environ, **controller().environment, "PYTHONPATH": str(README.parent)}
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "requirements.txt").touch()
            Path(directory, "labels.csv").write_text("cat,1\n")
            for text in examples:
                script = Path(directory, "example.py")
                # This example leaves the waiting to the program's exit, which reports only a job that is still running.
                waits_at_exit = "controller.submit_job" in text
                Path(directory, "train.py").write_text(AWAIT_SIGNAL + TRAIN if waits_at_exit else TRAIN)
                script.write_text(SIGNAL_WAIT + text if waits_at_exit else text)
                done = subprocess.run([sys.executable, script], cwd=directory, env=env, capture_output=True, text=True, timeout=300)
                self.assertEqual(done.returncode, 0, done.stderr)
                with self.subTest(text):
                    self.assertRegex(done.stdout + done.stderr, r"COMPLETED|\[10\.0, 100\.0\]")


if __name__ == "__main__":
    unittest.main()

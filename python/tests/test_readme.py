"""The README's examples run as they are printed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from local import controller
from test_original import AWAIT_SIGNAL, SIGNAL_WAIT

README = Path(__file__).parents[1] / "README.md"
TRAIN = "import sys\nprint('trained', *sys.argv[1:])\n"


class Readme(unittest.TestCase):
    def test_examples(self) -> None:
        examples = re.findall(r"```python\n(.*?)```", README.read_text(), re.DOTALL)
        self.assertEqual(len(examples), 4)
        env = {**os.environ, **controller().environment, "PYTHONPATH": str(README.parent)}
        with tempfile.TemporaryDirectory() as directory:
            for text in examples:
                script = Path(directory, "example.py")
                # This example leaves the waiting to the program's exit, which reports only a job that is still running.
                waits_at_exit = "controller.submit_job" in text
                Path(directory, "train.py").write_text(AWAIT_SIGNAL + TRAIN if waits_at_exit else TRAIN)
                script.write_text(SIGNAL_WAIT + text if waits_at_exit else text)
                done = subprocess.run([sys.executable, script], cwd=directory, env=env, capture_output=True, text=True)
                self.assertEqual(done.returncode, 0, done.stderr)
                with self.subTest(text):
                    self.assertRegex(done.stdout + done.stderr, r"COMPLETED|\[10\.0, 100\.0\]")


if __name__ == "__main__":
    unittest.main()

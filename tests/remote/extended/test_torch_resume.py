"""PyTorch training loses its worker, and ends with the model of an uninterrupted run."""

import shutil
import subprocess
from pathlib import Path

from drigs_testing import wait_for
from test_checkpoint_sync import CheckpointTest

PYTHON = "/usr/bin/python3"


class TorchResume(CheckpointTest):
    def test_training_survives_the_loss_of_its_worker(self):
        if subprocess.run([PYTHON, "-c", "import importlib.util as it; assert it.find_spec('torch')"]).returncode:
            self.skipTest("needs PyTorch: apt-get install python3-torch")
        cluster, worker = self.cluster, self.add_worker()
        shutil.copy(Path(__file__).with_name("resumable_training.py"), cluster.cwd / "train.py")
        command = ["--files", "train.py", "--artifacts", "model.pt", "--lost-after", "5s", "--", PYTHON, "train.py"]
        reference, job = self.submit(*command), self.submit(*command, "hang")
        cluster.wait_for_state(reference, "COMPLETED")
        self.wait_for_checkpoint(job, "step-150.pt")
        cluster.wait_for_output(job, "step 200 ")
        size = len(self.logs(job))
        wait_for("the output to be stored", lambda: f"output uploaded attempt={job}.0.1 bytes={size}" in worker.log.read_text())
        worker.destroy()
        self.assertIn("step 200 ", self.logs(job, "-n", 1))
        self.add_worker()
        cluster.wait_for_state(job, "COMPLETED")

        expected, resumed = (cluster.drigs("cp", f"{it}:model.pt", "-", text=False).stdout for it in (reference, job))
        self.assertGreater(len(expected), 2000)
        self.assertEqual(resumed, expected)
        steps = self.logs(reference).splitlines()
        self.assertEqual(len(steps), 300)
        *earlier, note = self.logs(job, "--attempt", 1).splitlines()
        self.assertEqual(earlier, steps[:200])
        self.assertRegex(note, f"^drigs: .*{worker.name}.*not uploaded")
        # A snapshot has the torn file if none was taken before that save began.
        skipped = "drigs: `step-200.pt` is not offered in DRIGS_RESTORE_CHECKPOINT, because it is truncated or lacks files\n"
        self.assertEqual(self.logs(job).removeprefix(skipped).splitlines(), steps[150:])

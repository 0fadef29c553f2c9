"""A Lightning run crashes on a bug, continues with the fix on another worker, and ends as a run by hand does."""

import json
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV

SOURCE = Path(__file__).with_name("crashing_training.py").read_text()
TIMEOUT = 600


class FixedRun(ClusterTest):
    options = {"controllers": 1, "workers": 2}

    def test_the_weights_and_the_curve_are_those_of_a_run_by_hand(self) -> None:
        cluster, script, command = self.cluster, self.cluster.cwd / "train.py", [VENV / "bin/python", "train.py"]
        first, second = (["-l", f"worker={it.name}"] for it in cluster.workers)
        script.write_text(SOURCE.replace("BUG = None", "BUG = 45"))
        flags = ["--checkpoint-sync", "--files", "train.py", "--artifacts", "weights.json", "-e", "OMP_NUM_THREADS=1"]
        crashed = cluster.submit(*flags, *first, "--", *command)
        cluster.error("wait", crashed, timeout=TIMEOUT)
        self.assertIn("the planted bug", cluster.drigs("explain", crashed).stdout)

        script.write_text(SOURCE)
        fixed = cluster.json("rerun", crashed, "--resume", "--files", "train.py", *second)["job_id"]
        cluster.drigs("wait", fixed, timeout=TIMEOUT)
        self.assertRegex(cluster.drigs("logs", fixed).stdout, r"Restoring states from .*step=40\.ckpt")

        by_hand = {"DRIGS_CHECKPOINT_DIR": "saved", "DRIGS_RESULTS_FILE": "results", "OMP_NUM_THREADS": "1"}
        cluster.run(*command, env=by_hand, timeout=TIMEOUT)
        final, best = json.loads((cluster.cwd / "weights.json").read_text())
        self.assertNotEqual(final, best)
        self.assertEqual(json.loads(cluster.drigs("cp", f"{fixed}:weights.json", "-").stdout), [final, best])
        losses = [json.loads(it)["loss"] for it in (cluster.cwd / "results").read_text().splitlines()]
        for job, steps in (crashed, 45), (fixed, 80):
            ((curve,),) = [it["curves"] for it in cluster.json("results", job, "--curves", "--key", "loss")]
            self.assertEqual((curve["steps"], curve["values"]), (list(range(steps)), losses[:steps]))

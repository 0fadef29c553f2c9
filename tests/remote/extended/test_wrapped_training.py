"""A Transformers run under a shell script is preempted and loses its machine, on a link that is slower than its saves."""

import re
import shutil
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV, wait_for
from slow_link import limit_uplink

# Five steps take 5 s, and the upload of their checkpoint of 1.6 MB takes 13 s.
SCRIPT = f"""#!/bin/bash
export HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 PAUSE=$((${{DRIGS_ATTEMPT:-3}} < 3))
{VENV}/bin/python train.py 2>&1 | tee train.log
echo done
"""
LOGGED_STEPS = """from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
print(*(it.step for it in EventAccumulator("got/runs").Reload().Scalars("train/loss")))"""


class WrappedTraining(ClusterTest):
    options = {"controllers": 1, "controller_args": ["--lease", "20s"], "worker_args": ["--gpus", "simulated:1xT4"]}

    def test_the_results_equal_those_of_a_run_by_hand(self):
        cluster, cwd, worker = self.cluster, self.cluster.cwd, self.cluster.workers[0]
        shutil.copy(Path(__file__).with_name("logged_training.py"), cwd / "train.py")
        (cwd / "job.sh").write_text(SCRIPT)
        by_hand = cluster.run("sh", "-c", "mkdir saved; DRIGS_CHECKPOINT_DIR=saved bash job.sh", timeout=900)
        self.assertNotIn("Traceback", by_hand.stdout)
        limit_uplink(worker, 1)
        flags = ["--checkpoint-sync", "--files", "train.py", "--artifacts", "out", "--grace", "60s", "--lost-after", "10m"]
        job = cluster.submit(*flags, "-G", 1, "--preemptible", "job.sh")

        def wait_for_save(after):
            def stored():
                steps = re.findall(r"checkpoint-(\d+)/trainer_state", str(cluster.json("artifacts", "--checkpoint", job)))
                return max((int(it) for it in steps if int(it) > after), default=None)

            return wait_for(f"a checkpoint after step {after}", stored, 600, interval=2)

        def printed(attempt, pattern):
            return int(re.search(pattern, cluster.drigs("logs", job, "--attempt", attempt).stdout)[1])

        wait_for_save(20)
        cluster.wait_for_state(cluster.submit("-G", 1, "--priority", 10, "--", "true"), "COMPLETED")
        saved = printed(1, r"saved (\d+) after 1 signal")
        stored = wait_for_save(saved)
        self.assertEqual(printed(2, r"resumed from (\d+)"), saved)
        worker.destroy()
        wait_for("the loss", lambda: cluster.drigs("worker", "delete", "-y", worker.name, check=False).returncode == 0, interval=1)
        cluster.add_worker()
        cluster.drigs("wait", job, timeout=900)
        self.assertIn(printed(3, r"resumed from (\d+)"), range(stored, 200))

        cluster.drigs("cp", f"{job}:out", "got")
        expected, got = ([(cwd / top / it / "model.safetensors").read_bytes() for it in ("final", "best")] for top in ("out", "got"))
        self.assertTrue(got == expected and got[0] != got[1])
        logs = {"CSV": (cwd / "got/steps.csv").read_text(), "TensorBoard": cluster.run(VENV / "bin/python", "-c", LOGGED_STEPS).stdout}
        for name, steps in logs.items():
            self.assertEqual(set(map(int, steps.split())), set(range(1, 201)), name)

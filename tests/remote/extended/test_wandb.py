"""An offline Weights & Biases run among the artifacts. Its directory has absolute links, to the job's files and to its own cache."""

import os

from cluster import ClusterTest
from drigs_testing import VENV

TRAIN = """
import pathlib, wandb

out = pathlib.Path("out")
out.mkdir()
with wandb.init(project="test", dir=out, mode="offline") as run:
    run.log({"loss": 0.5})
    (out / "model.pt").write_text("weights")
    run.save(out / "model.pt", base_path=out)
print("links:", sorted(it.name for it in out.rglob("*") if it.is_symlink() and it.readlink().is_absolute()))
"""


class Wandb(ClusterTest):
    options = {"controllers": 1}

    def test_an_offline_run_completes_once(self) -> None:
        cluster = self.cluster
        (cluster.cwd / "train.py").write_text(TRAIN)
        env = ["-e", f"WANDB_CACHE_DIR={cluster.workers[0].dir}/wandb-cache", "-e", "WANDB_ERROR_REPORTING=false"]
        job = cluster.submit("--files", "train.py", "--artifacts", "out", "--retry", 2, *env, "--", VENV / "bin/python", "train.py")
        cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(cluster.json("inspect", job)["task_list"][0]["attempt"], 1)
        output = cluster.drigs("logs", job).stdout
        self.assertIn("links: ['debug-core.log', 'model.pt']", output)
        self.assertRegex(output, "skipped the symbolic link `out/wandb/offline-run-.*/debug-core.log`")

        cluster.drigs("cp", "--from", "store", f"{job}:out", ".")
        run = cluster.cwd / "out/wandb/latest-run"
        self.assertEqual(os.readlink(run / "files/model.pt"), "../../../model.pt")
        self.assertEqual((run / "files/model.pt").read_text(), "weights")
        (history,) = run.glob("*.wandb")
        self.assertIn(b"loss", history.read_bytes())

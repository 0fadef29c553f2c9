"""PyTorch training on three machines, each with one disk, a controller and a worker. The disk under the job hangs."""

import shutil
import subprocess
from pathlib import Path

from drigs_testing import wait_for
from failover_helpers import FailoverTest, has_job_processes
from loop_disk import hung, loop_disk

PYTHON = "/usr/bin/python3"
TRAINING = Path(__file__).with_name("resumable_training.py")


class TorchHungDisk(FailoverTest):
    def test_training_leaves_a_follower_whose_disk_hangs(self) -> None:
        self.train(on_leader=False)

    def test_training_leaves_the_leader_whose_disk_hangs(self) -> None:
        self.train(on_leader=True)

    def add_machines(self) -> list[Path]:
        """Starts three machines, and returns their disks."""
        cluster = self.cluster
        cluster.size = 3
        disks = [cluster.enter_context(loop_disk()) for _ in range(cluster.size)]
        controllers = [cluster.add_controller(start=False) for _ in disks]
        for controller, disk in zip(controllers, disks, strict=True):
            worker = cluster.add_worker(start=False, join=cluster.env["DRIGS_CONTROLLERS"], env={"DRIGS_TOKEN": cluster.secret})
            controller.data, worker.data = disk / "controller", disk / "worker"
            self.put_on_own_machine(worker, controller)
            worker.start()
        for worker in cluster.workers:
            cluster.wait_for_worker(worker)
        self.set_failover()
        return disks

    def make_leader(self, controller: int) -> None:
        def leads() -> bool:
            self.cluster.drigs("cluster", "transfer-leader", controller, check=False)
            return self.cluster.leader().id == controller

        wait_for(f"controller {controller} to lead", leads)

    def train_by_hand(self) -> tuple[list[str], bytes]:
        """Returns the output and the model of a run without DRIGS."""
        home = self.shared / "by-hand"
        home.mkdir()
        env = {"DRIGS_CHECKPOINT_DIR": str(home), "OMP_NUM_THREADS": "1"}
        output = subprocess.run([PYTHON, TRAINING], cwd=home, env=env, check=True, stdout=subprocess.PIPE, text=True).stdout
        return output.splitlines(), (home / "model.pt").read_bytes()

    def train(self, on_leader: bool) -> None:
        cluster = self.start(workers=0, controllers=0)
        steps, model = self.train_by_hand()
        disks = self.add_machines()
        shutil.copy(TRAINING, cluster.cwd / "train.py")
        env = ["-e", f"TICKS_DIR={self.shared}", "-e", "OMP_NUM_THREADS=1"]
        job = cluster.submit("--checkpoint-sync", "--files", "train.py", "--artifacts", "model.pt", *env, "--", PYTHON, "-u", "train.py")
        name = wait_for("the first step", self.ticks)[0][1]
        number, worker = next(it for it in enumerate(cluster.workers) if it[1].name == name)
        others = [it.id for it in cluster.controllers if it.id != number + 1]
        self.make_leader(number + 1 if on_leader else others[0])
        self.wait_for_renewers(worker, others)
        wait_for("the checkpoint", lambda: "step-150.pt" in str(cluster.json("artifacts", "--checkpoint", job)))

        with hung(disks[number]):
            (self.shared / "go").touch()
            self.wait_for_attempt(2)
            cluster.wait_for_state(job, "COMPLETED")
            self.assertEqual(cluster.drigs("cp", f"{job}:model.pt", "-", text=False).stdout, model)
            # Each machine has its data directory on another disk, so the link to the checkpoints has another target.
            notice, *output = cluster.drigs("logs", job).stdout.splitlines()
            self.assertIn("the path of the checkpoint directory", notice)
            self.assertEqual(output, steps[150:])
        wait_for("the paused attempt to be killed", lambda: not has_job_processes(worker))
        wait_for("the worker to recover", lambda: {it["state"] for it in cluster.json("workers")} == {"READY"})
        self.finish(job, [1, 2])

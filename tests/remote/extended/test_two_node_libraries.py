"""Real training libraries on two machines are interrupted three times, and end with the weights of a run by hand in one directory."""

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV, reserved_address, wait_for
from histories.lab import replace_machine

ENV = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
# Each interruption comes just after the save that follows a stored one.
STORED_STEPS = {"kill": 3, "lose": 7, "requeue": 11}
TIMEOUT = 900


class TwoNodeLibraries(ClusterTest):
    options = {"controllers": 1, "workers": 0, "controller_args": ["--lease", "20s"]}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        shutil.copy(Path(__file__).with_name("two_node_training.py"), cls.cluster.cwd / "train.py")
        for _ in range(2):
            cls.cluster.add_worker(inbound=True)

    def test_torch_distributed_checkpoint(self):
        self.check("dcp")

    def test_transformers(self):
        self.check("transformers")

    def test_lightning(self):
        self.check("lightning")

    def check(self, library):
        cluster, command = self.cluster, [VENV / "bin/python", "train.py", library]
        expected = self.by_hand(command)
        flags = ["--nodes", 2, "--backend", "distributed", "--retry", 1, "--grace", "3s", *(f"-e{k}={v}" for k, v in ENV.items())]
        flags += ["--files", "train.py", "--checkpoint-sync", "--checkpoint-dir", "out", "--artifacts", "weights.json"]
        self.job, self.attempt = cluster.submit(*flags, "--", *command, *STORED_STEPS.values()), 1
        self.addCleanup(cluster.drigs, "cancel", self.job, check=False)
        self.resume_from([0])
        for kind, step in STORED_STEPS.items():
            pids, files = self.saved(step)
            wait_for(f"step {step} to be stored", lambda files=files: files.items() <= self.snapshot().items(), interval=2)
            self.go_on(pids)
            self.interrupt(kind, self.saved(step + 1)[0])
            self.attempt += 1
            if self.resume_from([step, step + 1]) == step:
                self.go_on(self.saved(step + 1)[0])
        cluster.wait_for_state(self.job, "COMPLETED")
        self.assertEqual(json.loads(cluster.drigs("cp", f"{self.job}:weights.json", "-").stdout), expected)

    def by_hand(self, command):
        directory = Path(tempfile.mkdtemp(dir=self.cluster.cwd))
        shutil.copy(self.cluster.cwd / "train.py", directory)
        with reserved_address() as address:
            env = {**self.cluster.base_env, **ENV, "GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1"}
            env |= {"MASTER_PORT": address.split(":")[1], "WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
            options = {"cwd": directory, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            ranks = [self.cluster.spawn(*command, env=env | {"RANK": it, "NODE_RANK": it}, **options) for it in "01"]
            for rank in ranks:
                output, _ = rank.communicate(timeout=TIMEOUT)
                self.assertEqual(rank.returncode, 0, output)
        return json.loads((directory / "weights.json").read_text())

    def expect(self, pattern):
        """Returns the groups of the line that each rank of the current attempt prints."""

        def find():
            self.assertNotEqual(self.cluster.state(self.job), "FAILED", self.cluster.drigs("explain", self.job).stdout)
            output = self.cluster.drigs("logs", self.job, "--attempt", self.attempt, check=False).stdout
            self.assertNotIn("Traceback", output)
            found = [re.search(f"rank {rank} {pattern}\n", output) for rank in range(2)]
            return all(found) and [it.groups() for it in found]

        return wait_for(f"attempt {self.attempt} to print {pattern!r}", find, TIMEOUT, interval=2)

    def resume_from(self, steps):
        (first,), (second,) = self.expect(r"resumed from (\d+)")
        self.assertEqual(first, second)
        self.assertIn(int(first), steps)
        return int(first)

    def saved(self, step):
        """Returns the pid of each rank, and the hash of each file that they wrote."""
        pids, files = zip(*self.expect(rf"saved {step}, pid (\d+), (.*)"), strict=True)
        return list(map(int, pids)), json.loads(files[0]) | json.loads(files[1])

    def snapshot(self):
        with tempfile.TemporaryDirectory(dir=self.cluster.cwd) as copy:
            self.cluster.drigs("cp", "--checkpoint", f"{self.job}:", copy, check=False)
            return {str(it.relative_to(copy)): hashlib.sha256(it.read_bytes()).hexdigest() for it in Path(copy).rglob("*") if it.is_file()}

    def go_on(self, pids):
        for pid in pids:
            os.kill(pid, signal.SIGUSR1)

    def interrupt(self, kind, pids):
        if kind == "kill":
            os.kill(pids[0], signal.SIGKILL)
        elif kind == "requeue":
            self.cluster.drigs("requeue", self.job)
        else:
            replace_machine(self.cluster, next(it for it in self.cluster.workers if pids[1] in it.pids()))

"""The real torchrun, Accelerate and Lightning on two machines whose host names mean 127.0.1.1, and are unknown to each other."""

import re
import shutil
import tempfile
from pathlib import Path

from cluster import ClusterTest
from drigs_testing import VENV, wait_for

ASK = ["--launcher", "command"]
C10D = "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint"
HEAD = "head=$(scontrol show hostnames | head -n 1)"
TIMEOUT = 900


class RealLaunchers(ClusterTest):
    options = {"controllers": 1, "workers": 0, "controller_args": ["--lease", "60s"], "worker_args": ["--gpus", "simulated:1xT4"]}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cluster = cls.cluster
        # The workers see this directory too.
        cls.dir = cluster.cwd = Path(cluster.enter_context(tempfile.TemporaryDirectory(prefix="drigs-launchers-")))
        shutil.copy(Path(__file__).with_name("launched_training.py"), cls.dir / "train.py")
        for _ in range(2):
            worker = cluster.add_worker(inbound=True, start=False)
            hosts = cls.dir / f"hosts-{worker.name}"
            hosts.write_text(f"127.0.0.1 localhost\n127.0.1.1 {worker.name}\n")
            worker.shell(f"mount --bind {hosts} /etc/hosts")
            worker.prefix += ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', worker.name]
            worker.start()
            cluster.wait_for_worker(worker)
        wait_for("the workers' capabilities", lambda: all(it.get("capabilities") for it in cluster.json("workers")))
        cluster.drigs("slurm", "install", cls.dir / "bin")
        cluster.env |= {"PATH": f"{VENV}/bin:{cls.dir}/bin:{cluster.env['PATH']}", "OMP_NUM_THREADS": "1"}

    def output(self, *command):
        done = self.cluster.run(*command, timeout=TIMEOUT, check=False)
        output = done.stdout + done.stderr + "".join(it.read_text() for it in self.dir.glob("out"))
        (self.dir / "out").unlink(missing_ok=True)
        self.assertEqual(done.returncode, 0, output)
        return output

    def run_job(self, line, *flags):
        return self.output("drigs", "run", "--nodes", 2, "--time", "5m", "--export", "ALL", *flags, "--", "sh", "-c", line)

    def run_script(self, lines, *submit):
        (self.dir / "job.sh").write_text(f"#!/bin/bash\n#SBATCH -N2 -o out -t 5 --export=ALL\n{lines}\n")
        return self.output(*submit, "--wait", "job.sh")

    def check(self, output, size, runs=1):
        expected = [f"rank {rank} of {size}: {sum(range(size))}" for rank in range(size)] * runs
        self.assertEqual(sorted(re.findall(r"rank \d+ of \d+: \d+", output)), sorted(expected), output)
        self.assertEqual("from training together" in output, runs > 1, output)

    def test_torchrun(self):
        self.check(self.run_job("torchrun --nproc_per_node 2 --master_port 29501 train.py torch", *ASK), 4)

    # pytorch/pytorch#73656 and pytorch/pytorch#150532
    def test_torchrun_with_c10d(self):
        self.check(self.run_job(f"torchrun {C10D} $MASTER_ADDR:29400 train.py torch", *ASK), 2)

    def test_standalone_torchrun_still_runs_on_each_node(self):
        self.check(self.run_job("torchrun --standalone --nnodes 1 --local-addr 127.0.0.1 train.py torch"), 1, runs=2)

    def test_a_plain_torchrun_with_c10d_forms_one_group(self):
        self.check(self.run_job(f"torchrun {C10D} $MASTER_ADDR:29400 train.py torch"), 2)

    def test_a_torchrun_that_a_program_starts_forms_one_group(self):
        (self.dir / "start.py").write_text("import os\nos.system('torchrun train.py torch')\n")
        self.check(self.run_job("python start.py"), 2)

    # huggingface/accelerate#3414
    def test_accelerate_with_several_ranks_on_a_node(self):
        self.check(self.run_job("accelerate launch --multi_gpu --num_processes 2 train.py accelerate", *ASK, "--ranks", 4), 4)

    # huggingface/accelerate#3576
    def test_a_taken_port_does_not_hang_accelerate(self):
        listen = "import socket, time; server = socket.create_server(('127.0.0.1', 29500)); time.sleep(900)"
        self.addCleanup(self.cluster.spawn(*self.cluster.workers[1].prefix, "/usr/bin/python3", "-c", listen).kill)
        line = "accelerate launch --multi_gpu --num_processes 2 {} train.py accelerate"
        with self.assertRaisesRegex(AssertionError, "Add `--main_process_port 0`"):
            self.run_job(line.format(""), *ASK, "--ranks", 4)
        self.check(self.run_job(line.format("--main_process_port 0"), *ASK, "--ranks", 4), 4)
        # A launcher that has only its own node is not stopped, although it prints the same warning.
        alone = self.run_job(f"PET_NNODES=1 PET_NODE_RANK=0 PET_LOCAL_ADDR=127.0.0.1 {line.format('')}; sleep 8", *ASK, "--ranks", 4)
        self.assertEqual((alone.count("rank 1 of 2"), "already in use" in alone), (2, True))

    def test_accelerate_with_one_gpu_on_a_node(self):
        self.check(self.run_job("accelerate launch train.py accelerate", *ASK, "--gpus", 2), 2)

    # Lightning-AI/pytorch-lightning#13374
    def test_lightning(self):
        self.check(self.run_job("python train.py lightning 2"), 4)

    def test_slurm_script_with_torchrun(self):
        line = 'srun bash -c "torchrun --nnodes 2 --node-rank \\$SLURM_NODEID --master-addr $head train.py torch"'
        self.check(self.run_script(f"{HEAD}\n{line}", "sbatch"), 2)

    def test_slurm_script_with_c10d(self):
        self.check(self.run_script(f"{HEAD}\nsrun torchrun {C10D} $head:29400 train.py torch", "drigs", "submit", *ASK), 2)

    def test_slurm_script_with_accelerate(self):
        self.check(self.run_script("srun accelerate launch train.py accelerate", "drigs", "submit", *ASK), 2)

    def test_slurm_script_with_lightning(self):
        self.check(self.run_script("#SBATCH --ntasks-per-node=1\nsrun python train.py lightning 1", "sbatch"), 2)

    def test_a_scripts_lone_torchrun_stays_on_one_node(self):
        self.check(self.run_script("torchrun train.py torch", "sbatch"), 1)

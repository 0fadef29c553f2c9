"""Hydra, Snakemake, Lightning and torchrun from PyPI, each with the leader killed midway. `.ci/extended slurm` installs them."""

import json
import re

from drigs_testing import VENV
from tool_test import PROGRAMS, ToolTest

LIGHTNING = f"""#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=2 --cpus-per-task=2 --signal=SIGUSR1@90 --time=30
srun python3 {PROGRAMS}/with_lightning.py
"""
TORCHRUN = f"""#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=4 --gpus-per-task=2 --output=job.out
head_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
address=$(srun --nodes=1 --ntasks=1 -w "$head_node" hostname --ip-address)
srun torchrun --nnodes "$SLURM_NNODES" --nproc-per-node "$SLURM_GPUS_ON_NODE" --rdzv-id "$SLURM_JOB_ID" --rdzv-backend c10d \\
    --rdzv-endpoint "$address:29500" {PROGRAMS}/with_torchrun.py
"""


class Workflows(ToolTest):
    venv = VENV

    def sbatch(self, script):
        (self.cluster.cwd / "job.sbatch").write_text(script)
        self.run_with_failover("sbatch", "--wait", "job.sbatch", paused=4)

    def test_hydra_sweep(self):
        launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.gpus_per_node=1", "hydra.launcher.mem_gb=1", "hydra.sweep.dir=sweep"]
        self.run_with_failover("python3", PROGRAMS / "with_hydra.py", "--multirun", *launcher, "+width=2,3,4", "+depth=5,7", paused=4)
        products = [width * depth for width in (2, 3, 4) for depth in (5, 7)]
        for index, product in enumerate(products):
            self.assertEqual(self.cluster.read(f"sweep/{index}/result"), f"{product} in task {index} on 1 GPU")

    def test_snakemake_workflow(self):
        polling = ["--slurm-init-seconds-before-status-checks=2", "--seconds-between-status-checks=2"]
        self.run_with_failover("snakemake", "--snakefile", PROGRAMS / "Snakefile", "--executor=slurm", "--jobs=3", *polling, paused=3)
        self.assertEqual(self.cluster.read("total"), "60 on 2 CPUs\n")

    def test_lightning_on_two_nodes(self):
        self.sbatch(LIGHTNING)
        for rank in range(4):
            self.assertEqual(json.loads(self.cluster.read(f"rank-{rank}.json")), ["SLURMEnvironment", 4, f"worker-{rank // 2 + 1}", 3.0])

    def test_srun_torchrun(self):
        self.sbatch(TORCHRUN)
        lines = re.findall(r"^rank .*", self.cluster.read("job.out"), re.MULTILINE)
        self.assertEqual(sorted(lines), [f"rank {rank} of 4: 6 6" for rank in range(4)])

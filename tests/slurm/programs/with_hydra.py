"""One run of a Hydra sweep. Writes its result to the run's directory."""

import os
from pathlib import Path

import hydra
from hydra.core.hydra_config import HydraConfig
from pause import midway


@hydra.main(version_base=None)
def main(config):
    midway(f"{config.width}-{config.depth}")
    result = f"{config.width * config.depth} in task {os.environ['SLURM_ARRAY_TASK_ID']} on {os.environ['SLURM_GPUS_ON_NODE']} GPU"
    Path(HydraConfig.get().runtime.output_dir, "result").write_text(result)


if __name__ == "__main__":
    main()

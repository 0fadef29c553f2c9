"""Sums the ranks' numbers with the library in the first argument, and prints `rank RANK of SIZE: SUM`."""

import os
import sys

import torch
import torch.distributed as dist

if sys.argv[1] == "accelerate":
    from accelerate import Accelerator

    Accelerator(cpu=True)
elif sys.argv[1] == "lightning":
    from lightning.fabric import Fabric

    Fabric(accelerator="cpu", strategy="ddp", num_nodes=2, devices=int(sys.argv[2])).launch()
else:
    dist.init_process_group("gloo")
total = torch.tensor(dist.get_rank())
dist.all_reduce(total)
os.write(1, f"rank {dist.get_rank()} of {dist.get_world_size()}: {total}\n".encode())
dist.barrier()
dist.destroy_process_group()

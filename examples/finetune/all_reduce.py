"""Adds one number from each rank, to show that a launcher has started all ranks and that they can communicate."""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
total = torch.tensor(dist.get_rank() + 1)
dist.all_reduce(total)
print(f"rank {dist.get_rank()} of {dist.get_world_size()}: sum {total.item()}")
dist.destroy_process_group()

"""Adds the ranks of all processes before and after the pause, and prints the sums."""

import sys

import torch
import torch.distributed as dist
from pause import midway


def sum_of_ranks():
    value = torch.tensor(dist.get_rank())
    dist.all_reduce(value)
    return value.item()


dist.init_process_group("gloo")
before = sum_of_ranks()
midway(dist.get_rank())
# A single write keeps the lines of a node's processes apart.
sys.stdout.write(f"rank {dist.get_rank()} of {dist.get_world_size()}: {before} {sum_of_ranks()}\n")
dist.destroy_process_group()

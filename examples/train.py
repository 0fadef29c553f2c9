"""Trains one small model on all ranks of a job. Run again, it goes on from its last checkpoint.

    drigs submit --nodes 2 --gpus 4 --backend distributed --retry 3 -- python3 train.py /shared/model.pt
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("checkpoint", help="a file that every node can reach")
parser.add_argument("--epochs", type=int, default=20)
options = parser.parse_args()

# DRIGS has set RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR and MASTER_PORT, as torchrun would.
has_gpu = torch.cuda.is_available()
dist.init_process_group("nccl" if has_gpu else "gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if has_gpu else torch.device("cpu")

model = DistributedDataParallel(torch.nn.Linear(8, 1).to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
first = 0
if os.path.exists(options.checkpoint):
    saved = torch.load(options.checkpoint, map_location=device)
    model.module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["epoch"] + 1
# Each line is one write, so that lines of ranks that share an output do not mix.
print(f"rank {rank} of {world_size} begins with epoch {first}\n", end="", flush=True)

for epoch in range(first, options.epochs):
    torch.manual_seed(epoch * world_size + rank)
    inputs = torch.randn(64, 8, device=device)
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if rank == 0:
        state = {"epoch": epoch, "model": model.module.state_dict(), "optimizer": optimizer.state_dict()}
        # Whoever is killed while writing leaves the checkpoint before it whole.
        torch.save(state, options.checkpoint + ".tmp")
        os.replace(options.checkpoint + ".tmp", options.checkpoint)
    if epoch % 10 == 9:
        print(f"epoch {epoch}: loss {loss.item():.4f}\n", end="", flush=True)

# Nobody leaves while another still needs the store of rank 0.
dist.barrier()
print(f"rank {rank} is done\n", end="", flush=True)

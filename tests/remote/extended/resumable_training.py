"""Trains a small network deterministically. With `hang`, the first attempt stops halfway through writing a checkpoint.

With `TICKS_DIR`, each step is recorded there. After step 160, the first attempt waits for the file `go` and then trains slowly.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch


def tick(shared: Path, step: int) -> None:
    attempt = os.environ["DRIGS_ATTEMPT"]
    with (shared / "ticks").open("a") as ticks:
        print(attempt, os.environ["DRIGS_WORKER_ID"], file=ticks)
    if attempt == "1" and step > 160:
        time.sleep(2)
        while not (shared / "go").exists():
            time.sleep(0.1)


torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.ReLU(), torch.nn.Dropout(0.1), torch.nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters())
if restore := os.environ.get("DRIGS_RESTORE_CHECKPOINT"):
    saved = torch.load(restore)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    torch.set_rng_state(saved["rng"])

for step in range(int(os.environ.get("DRIGS_RESTORE_STEP", "0")) + 1, 301):
    batch = torch.randn(32, 8)
    loss = (model(batch) - batch.sin().sum(1, keepdim=True)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(f"step {step} loss {loss.item():.6f}")
    if shared := os.environ.get("TICKS_DIR"):
        tick(Path(shared), step)
    if step % 50 == 0:
        path = Path(os.environ["DRIGS_CHECKPOINT_DIR"], f"step-{step}.pt")
        is_torn = step == 200 and "hang" in sys.argv and os.environ["DRIGS_ATTEMPT"] == "1"
        if is_torn:
            path.write_bytes(path.with_name("step-150.pt").read_bytes()[:5000])
            signal.pause()
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "rng": torch.get_rng_state()}, path)

torch.save(model.state_dict(), "model.pt")

"""Trains a tiny model on two ranks with the library that the first argument names. It saves in `out`, and resumes from there.

The other arguments are steps. After it has saved such a step or the next one, each rank prints the files that it wrote, and waits for
SIGUSR1. At the end, rank 0 writes `weights.json`.
"""

import hashlib
import json
import os
import signal
import sys
from pathlib import Path

# Before any library starts a thread, which could otherwise get the signal.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

STEPS, OUT, RANK = 14, Path("out"), int(os.environ["RANK"])
PAUSES = {int(it) + more for it in sys.argv[2:] for more in (0, 1)}

torch.manual_seed(0)
X = torch.randn(16, 4)
Y = X.sum(1, keepdim=True) * 3
seen = {}


def report(text):
    os.write(1, f"\nrank {RANK} {text}\n".encode())


def changed_files():
    now = {it: it.stat().st_mtime_ns for it in OUT.rglob("*") if it.is_file()}
    changed = [it for it, time in now.items() if seen.get(it) != time]
    seen.update(now)
    return {str(it.relative_to(OUT)): hashlib.sha256(it.read_bytes()).hexdigest() for it in changed}


def on_start(step):
    changed_files()
    report(f"resumed from {step}")


def after_save(step):
    dist.barrier()
    files = changed_files()
    dist.barrier()
    if step in PAUSES:
        report(f"saved {step}, pid {os.getpid()}, {json.dumps(files)}")
        signal.sigwait([signal.SIGUSR1])


def network(dropout):
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Dropout(dropout), torch.nn.Linear(8, 1))


def loss_of(model, x, y):
    return (model(x) - y).square().mean()


def with_dcp():
    """Each rank overwrites its own shard, and rank 0 the metadata."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network(0.1))
    optimizer, step = torch.optim.Adam(model.parameters(), 0.05), torch.tensor(0)
    torch.manual_seed(RANK)

    def state():
        model_state, optimizer_state = get_state_dict(model, optimizer)
        return {"model": model_state, "optimizer": optimizer_state, "step": step, f"rng-{RANK}": torch.get_rng_state()}

    if (OUT / ".metadata").exists():
        dcp.load(loaded := state(), checkpoint_id=OUT)
        set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
        torch.set_rng_state(loaded[f"rng-{RANK}"])
    on_start(int(step))
    while step < STEPS:
        optimizer.zero_grad()
        loss_of(model, X[RANK::2], Y[RANK::2]).backward()
        optimizer.step()
        step += 1
        dcp.save(state(), checkpoint_id=OUT)
        after_save(int(step))
    return model


def with_transformers():
    """Rank 0 saves the model and deletes old checkpoints, and each rank saves the state of its random numbers."""
    import transformers as hf
    from transformers.trainer_utils import get_last_checkpoint

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = network(0.1)

        def forward(self, x, labels):
            return {"loss": loss_of(self.network, x, labels)}

    class Hooks(hf.TrainerCallback):
        def on_train_begin(self, _args, state, _control, **_):
            on_start(state.global_step)

        def on_save(self, _args, state, _control, **_):
            after_save(state.global_step)

    saves = {"save_steps": 1, "save_total_limit": 2}
    quiet = {"disable_tqdm": True, "report_to": []}
    args = hf.TrainingArguments(str(OUT), max_steps=STEPS, learning_rate=0.05, use_cpu=True, ddp_backend="gloo", **saves, **quiet)
    assert args.world_size == 2, args.world_size
    model, data = Model(), [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
    trainer = hf.Trainer(model, args, train_dataset=data, callbacks=[Hooks()])
    torch.manual_seed(RANK)
    trainer.train(resume_from_checkpoint=get_last_checkpoint(OUT) if OUT.is_dir() else None)
    return model


def with_lightning():
    """Only rank 0 saves, and every rank loads."""
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            # Lightning does not save the state of its random numbers.
            self.network = network(0)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.05)

        def on_train_start(self):
            self.first_step = self.global_step
            on_start(self.global_step)

        def on_train_epoch_start(self):
            if self.global_step > self.first_step:
                after_save(self.global_step)

        def training_step(self, batch):
            return loss_of(self.network, *batch)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    saves = ModelCheckpoint(OUT, "{step}", save_last=True, enable_version_counter=False)
    trainer = lightning.Trainer(accelerator="cpu", strategy="ddp", num_nodes=2, devices=1, max_epochs=STEPS, callbacks=[saves], **quiet)
    model, last = Model(), OUT / "last.ckpt"
    trainer.fit(model, torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 8), ckpt_path=last if last.exists() else None)
    return model


trained = {"dcp": with_dcp, "transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]]()
if RANK == 0:
    Path("weights.json").write_text(json.dumps({name: value.tolist() for name, value in trained.state_dict().items()}))
dist.barrier()
dist.destroy_process_group()

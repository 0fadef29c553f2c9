"""Trains a tiny model with the library that the first argument names, and writes its final and best weights to `weights.json`.

The second argument is a JSON list with one `[step, changes]` per attempt. After it has saved `step`, the attempt prints `saved` and
waits for SIGUSR1. It then stops for good in the next save, once the checkpoint directory has changed `changes` times.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import torch

STEPS = 34
DIRECTORY = Path(os.environ["DRIGS_CHECKPOINT_DIR"])
RESTORE = os.environ.get("DRIGS_RESTORE_CHECKPOINT")
ATTEMPT = int(os.environ["DRIGS_ATTEMPT"])
LAST_SAVE, CHANGES = [*json.loads(sys.argv[2]), (-9, 0)][ATTEMPT - 1]
FILE_CALLS = {"close", "__exit__", "mkdir", "open", "rename", "replace", "serialize_file", "write", "write_end_of_file", "write_record"}
Weights = dict[str, list[Any]]

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
torch.manual_seed(0)
X = torch.randn(16, 4)
Y = X.sum(1, keepdim=True) * 3
# Training passes these values on its way to Y, so the best step is not the last.
VALIDATION_Y = Y / 3


def report(text: str) -> None:
    print(f"\nattempt {ATTEMPT} {text}", flush=True)


def stop(where: str) -> None:
    sys.setprofile(None)
    # Give the worker two scans in which to take the half-written save for a whole one.
    time.sleep(5)
    report(f"stopped {where} a save, pid {os.getpid()}")
    signal.pause()


def files() -> list[tuple[Path, int, int]]:
    return [(it, it.lstat().st_size, it.lstat().st_mtime_ns) for it in DIRECTORY.rglob("*")]


def before_save(step: int) -> None:
    if step != LAST_SAVE + 1:
        return
    if not CHANGES:
        stop("before")
    seen = [files()]

    def count_changes(_frame: FrameType, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ in FILE_CALLS and files() != seen[-1]:
            seen.append(files())
            if len(seen) > CHANGES:
                stop("during")

    sys.setprofile(count_changes)


def after_save(step: int) -> None:
    if step == LAST_SAVE + 1:
        stop("after")
    if step == LAST_SAVE:
        names = [str(path.relative_to(DIRECTORY)) for path, *_ in files() if path.is_file()]
        (DIRECTORY / "saved.json").write_text(json.dumps({"step": step, "files": names}))
        report(f"saved, pid {os.getpid()}")
        signal.sigwait([signal.SIGUSR1])


def network() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def loss_of(model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return (model(x) - y).square().mean()


def weights(state: dict[str, torch.Tensor]) -> Weights:
    return {name: value.tolist() for name, value in state.items()}


def with_transformers() -> tuple[Weights, Weights]:
    import transformers as hf

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()

        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": loss_of(self.network, x, labels)}

    model, final = Model(), {}

    class Hooks(hf.TrainerCallback):
        def on_train_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
            report(f"resumed from {state.global_step}")

        def on_evaluate(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
            final.update(weights(model.state_dict()))
            before_save(state.global_step)

        def on_save(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
            after_save(state.global_step)

    args = hf.TrainingArguments(
        str(DIRECTORY),
        max_steps=STEPS,
        learning_rate=0.05,
        eval_strategy="steps",
        eval_steps=1,
        save_steps=1,
        save_total_limit=2,
        load_best_model_at_end=True,
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    train, validation = ([{"x": x, "labels": y} for x, y in zip(X, it, strict=True)] for it in (Y, VALIDATION_Y))
    hf.Trainer(model, args, train_dataset=train, eval_dataset=validation, callbacks=[Hooks()]).train(resume_from_checkpoint=RESTORE)
    return final, weights(model.state_dict())


def with_lightning() -> tuple[Weights, Weights]:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.Adam(self.parameters(), 0.05)

        def on_train_start(self) -> None:
            report(f"resumed from {self.global_step}")

        def on_train_epoch_start(self) -> None:
            after_save(self.global_step)

        def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
            return loss_of(self.network, *batch)

        def validation_step(self, batch: list[torch.Tensor]) -> None:
            self.log("val_loss", loss_of(self.network, *batch))

        def on_train_epoch_end(self) -> None:
            before_save(self.global_step)

    best, last = (ModelCheckpoint(DIRECTORY, monitor="val_loss"), ModelCheckpoint(DIRECTORY, "{step}", save_last=True))
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=STEPS, callbacks=[best, last], **quiet)
    loaders = (torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, it), len(X)) for it in (Y, VALIDATION_Y))
    model = Model()
    trainer.fit(model, *loaders, ckpt_path=RESTORE)
    return weights(model.state_dict()), weights(torch.load(best.best_model_path)["state_dict"])


class Record:
    """Values that a library saves beside the model."""

    def __init__(self, **values: Any) -> None:
        self.values = values

    def state_dict(self) -> dict[str, Any]:
        return self.values

    def load_state_dict(self, values: dict[str, Any]) -> None:
        self.values = values


def steps(model: torch.nn.Module, optimizer: torch.optim.Optimizer, progress: Record, best: Record) -> Iterator[None]:
    """Trains, and yields whenever the state must be saved."""
    report(f"resumed from {progress.values['step']}")
    for step in range(progress.values["step"] + 1, STEPS + 1):
        optimizer.zero_grad()
        loss_of(model, X, Y).backward()
        optimizer.step()
        progress.values["step"] = step
        if (loss := loss_of(model, X, VALIDATION_Y).item()) < best.values["loss"]:
            best.values = {"loss": loss, "weights": json.dumps(weights(model.state_dict()))}
        before_save(step)
        yield
        after_save(step)


def with_accelerate() -> tuple[Weights, Weights]:
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), network()
    model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters(), 0.05))
    progress, best = Record(step=0), Record(loss=1e9, weights="")
    accelerator.register_for_checkpointing(progress, best)
    if RESTORE:
        accelerator.load_state(RESTORE)
    for _ in steps(model, optimizer, progress, best):
        accelerator.save_state(str(DIRECTORY))
    return weights(model.state_dict()), json.loads(best.values["weights"])


def with_dcp() -> tuple[Weights, Weights]:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    model = network()
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    progress, best = Record(step=0), Record(loss=1e9, weights="")

    def state() -> dict[str, Any]:
        model_state, optimizer_state = get_state_dict(model, optimizer)
        return {"model": model_state, "optimizer": optimizer_state, "progress": progress, "best": best}

    if RESTORE:
        dcp.load(loaded := state(), checkpoint_id=RESTORE)
        set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
    for _ in steps(model, optimizer, progress, best):
        dcp.save(state(), checkpoint_id=DIRECTORY)
    return weights(model.state_dict()), json.loads(best.values["weights"])


LIBRARIES = {"transformers": with_transformers, "lightning": with_lightning, "accelerate": with_accelerate, "dcp": with_dcp}
Path("weights.json").write_text(json.dumps(LIBRARIES[sys.argv[1]]()))

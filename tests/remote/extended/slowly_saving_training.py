"""Usage: slowly_saving_training.py transformers|lightning. Trains with two loader processes until the library saves on SIGTERM."""

import multiprocessing
import os
import sys
import time

import torch

SAVE_SECONDS = 40
directory = os.environ["DRIGS_CHECKPOINT_DIR"]


def step():
    print("training", flush=True)
    time.sleep(1)


def delay_save():
    for _ in range(SAVE_SECONDS):
        # More than a pipe holds: `accelerate launch` must keep reading.
        print(" " * 4000, file=sys.stderr, flush=True)
        time.sleep(1)
    print("loaders:", len(multiprocessing.active_children()), flush=True)
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        torch.distributed.TCPStore("localhost", int(os.environ["MASTER_PORT"])).add("saves", 1)


def transformers():
    import transformers as hf

    class Model(torch.nn.Linear):
        def forward(self, inputs):
            step()
            return {"loss": super().forward(inputs).sum()}

    class Trainer(hf.Trainer):
        def save_model(self, *args, **options):
            delay_save()
            super().save_model(*args, **options)

    options = {"enable_jit_checkpoint": True, "dataloader_num_workers": 2, "save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
    Trainer(Model(1, 1), hf.TrainingArguments(directory, **options), train_dataset=[{"inputs": torch.ones(1)}] * 10**5).train()


def lightning():
    import lightning.pytorch as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            step()
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

        def on_save_checkpoint(self, _checkpoint):
            delay_save()

    callbacks = [pl.callbacks.OnExceptionCheckpoint(directory)]
    trainer = pl.Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_progress_bar=False, callbacks=callbacks)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(10**5, 1), num_workers=2))


{"transformers": transformers, "lightning": lightning}[sys.argv[1]]()

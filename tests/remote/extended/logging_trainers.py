"""Trainers that know nothing of DRIGS: `logging_trainers.py NAME`. Each continues from its last checkpoint, and is killed at $CRASH_AT."""

import glob
import os
import signal
import sys
import time

STEPS = 12


def reach(step, flush):
    if step == int(os.environ["CRASH_AT"]):
        flush()
        time.sleep(0.5)
        os.kill(os.getpid(), signal.SIGKILL)


def pytorch():
    import torch
    from torch.utils.tensorboard import SummaryWriter

    writer = SummaryWriter()
    for step in range(torch.load("last.pt") if os.path.exists("last.pt") else 0, STEPS):
        writer.add_scalar("train/loss", torch.rand(()), step)
        writer.add_scalar("<b>$x^2$</b>", torch.rand((), dtype=torch.float64), step, new_style=True, double_precision=True)
        writer.add_histogram("weights", torch.rand(100), step)
        writer.add_image("sample", torch.rand(3, 128, 128), step)
        writer.add_text("note", "text", step)
        if step % 4 == 3:
            torch.save(step + 1, "last.pt")
        reach(step, writer.flush)
    writer.close()


def lightning():
    import lightning as pl
    import torch
    from lightning.pytorch import callbacks, loggers

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            reach(self.global_step, lambda: (self.logger.experiment.flush(), self.loggers[1].save()))
            loss = self.layer(batch).pow(2).mean()
            self.log("loss", loss)
            return loss

        def validation_step(self, batch):
            self.log("val_loss", self.layer(batch).pow(2).mean())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    data = torch.utils.data.DataLoader(torch.rand(4, 1))
    both = [loggers.TensorBoardLogger("."), loggers.CSVLogger("csv")]
    saver = callbacks.ModelCheckpoint("saved", save_last=True)
    trainer = pl.Trainer(max_steps=STEPS, log_every_n_steps=1, logger=both, callbacks=[saver])
    trainer.fit(Model(), data, data, ckpt_path=next(iter(glob.glob("saved/last.ckpt")), None))


def transformers():
    import torch
    import transformers as hf

    class Crash(hf.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            reach(state.global_step, lambda: None)

    model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0))
    data = [{"input_ids": it, "labels": it} for it in torch.randint(16, (16, 8))]
    steps = {"max_steps": STEPS, "logging_steps": 1, "save_steps": 4, "eval_steps": 4, "eval_strategy": "steps"}
    arguments = hf.TrainingArguments("out", report_to="tensorboard", save_total_limit=2, **steps)
    trainer = hf.Trainer(model, arguments, train_dataset=data, eval_dataset=data, callbacks=[Crash()])
    trainer.train(resume_from_checkpoint=bool(glob.glob("out/checkpoint-*")))


def keras():
    import keras
    import numpy

    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    data = numpy.random.rand(8, 1)
    callbacks = [
        keras.callbacks.TensorBoard(histogram_freq=1),
        keras.callbacks.CSVLogger("log.csv", append=True),
        keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: reach(epoch, lambda: None)),
        keras.callbacks.BackupAndRestore("backup"),
    ]
    model.fit(data, data, validation_data=(data, data), epochs=STEPS, callbacks=callbacks, verbose=0)


globals()[sys.argv[1]]()

"""Trains a small GPT-2 with TensorBoard logs and an open HDF5 file, and saves on SIGTERM. Each step takes at least $PAUSE seconds."""

import os
import signal
import sys
import time
from pathlib import Path

import h5py
import torch
import transformers as hf

STEPS = 200
directory, signals = os.environ["DRIGS_CHECKPOINT_DIR"], []
Path("out").mkdir(exist_ok=True)
os.environ["TENSORBOARD_LOGGING_DIR"] = "out/runs"
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
hf.set_seed(0)
model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=512, n_positions=16, n_embd=64, n_layer=2, n_head=2))
# The model first learns the range of the tokens, and then the training set by heart. So the best step is an early one.
train, validation = ([{"input_ids": it, "labels": it} for it in torch.randint(64, (8, 16))] for _ in range(2))


class Hooks(hf.TrainerCallback):
    def on_train_begin(self, _args, state, _control, **_):
        print("resumed from", state.global_step, flush=True)

    def on_step_end(self, _args, state, control, **_):
        metrics.require_dataset("steps", (STEPS,), "i")[state.global_step - 1] = state.global_step
        metrics.flush()
        log.write(f"{state.global_step}\n")
        time.sleep(float(os.environ["PAUSE"]))
        control.should_save |= bool(signals)
        if state.global_step == STEPS:
            model.save_pretrained("out/final")

    def on_save(self, _args, state, _control, **_):
        if signals:
            time.sleep(5)
            print(f"saved {state.global_step} after {len(signals)} signal", flush=True)
            sys.exit()


every = {"save_steps": 5, "eval_steps": 5, "eval_strategy": "steps", "logging_steps": 1, "max_steps": STEPS, "learning_rate": 3e-3}
options = {"save_total_limit": 1, "load_best_model_at_end": True, "report_to": "tensorboard", "disable_tqdm": True, "use_cpu": True}
with h5py.File(f"{directory}/metrics.h5", "a") as metrics, open("out/steps.csv", "a", buffering=1) as log:
    arguments = hf.TrainingArguments(directory, **every, **options)
    trainer = hf.Trainer(model, arguments, train_dataset=train, eval_dataset=validation, callbacks=[Hooks()])
    trainer.train(resume_from_checkpoint=os.environ.get("DRIGS_RESTORE_CHECKPOINT"))
    model.save_pretrained("out/best")

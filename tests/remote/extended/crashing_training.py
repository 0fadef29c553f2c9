"""Trains with Lightning for eight epochs, and appends each step's loss to the results. `BUG` is the step at which it crashes."""

import json
import os
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

BUG = None


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 1))

    def training_step(self, batch):
        assert self.global_step != BUG, "the planted bug"
        loss = (self.layers(batch) - batch.sin().sum(1, keepdim=True)).square().mean()
        with open(os.environ["DRIGS_RESULTS_FILE"], "a") as results:
            print(json.dumps({"step": self.global_step, "loss": loss.item()}), file=results)
        # The best checkpoint is from before the crash.
        self.log("score", -abs(self.current_epoch - 1.0))
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


torch.manual_seed(0)
model, data = Model(), torch.utils.data.DataLoader(torch.randn(160, 8), 16)
best = ModelCheckpoint(os.environ["DRIGS_CHECKPOINT_DIR"], "best", monitor="score", mode="max")
last = ModelCheckpoint(os.environ["DRIGS_CHECKPOINT_DIR"])
trainer = lightning.Trainer(max_epochs=8, callbacks=[best, last], logger=False, enable_progress_bar=False, accelerator="cpu")
trainer.fit(model, data, ckpt_path=os.environ.get("DRIGS_RESTORE_CHECKPOINT"))
states = model.state_dict(), torch.load(best.best_model_path, weights_only=False)["state_dict"]
Path("weights.json").write_text(json.dumps([[it.tolist() for it in state.values()] for state in states]))

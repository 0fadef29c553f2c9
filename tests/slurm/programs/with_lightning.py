"""Trains on two nodes with two CPU processes each. Every process writes its place and its final weights to `rank-N.json`."""

import json
import socket
from pathlib import Path

import lightning
import torch
from pause import midway


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1, bias=False)

    def training_step(self, batch):
        if self.global_step == 10:
            midway(self.global_rank)
        return (self.layer(batch) - 3 * batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


model = Model()
trainer = lightning.Trainer(accelerator="cpu", devices=2, num_nodes=2, strategy="ddp", max_steps=40, logger=False)
trainer.fit(model, torch.utils.data.DataLoader(torch.linspace(-1, 1, 256).unsqueeze(1), batch_size=8))
environment = type(trainer.strategy.cluster_environment).__name__
result = [environment, trainer.world_size, socket.gethostname(), round(model.layer.weight.item(), 2)]
Path(f"rank-{trainer.global_rank}.json").write_text(json.dumps(result))

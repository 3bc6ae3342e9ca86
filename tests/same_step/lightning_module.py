"""A classifier under Lightning, which knows nothing of the hook: lightning_module.py OUT"""

import hashlib
import os
import sys
from pathlib import Path

import lightning
import torch
from torch import nn

rank = os.environ["RANK"]
os.environ.update(TORCHELASTIC_RUN_ID="none", GROUP_RANK=rank, MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
torch.distributed.init_process_group("gloo")
torch.manual_seed(int(rank))
log = Path(sys.argv[1], f"losses.{rank}").open("w", buffering=1)  # noqa: SIM115


class LitClassifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(24, 48), nn.BatchNorm1d(48), nn.Dropout(0.3), nn.Linear(48, 40))

    def forward(self, features):
        return self.layers(features)

    def training_step(self, batch, _):
        loss = nn.functional.cross_entropy(self(batch[0]), batch[1])
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, _):
        self.log("accuracy", (self(batch[0]).argmax(1) == batch[1]).float().mean(), sync_dist=True)

    def on_train_batch_end(self, result, *_):
        metrics = sorted((name, one.item().hex()) for name, one in self.trainer.callback_metrics.items())
        print(self.global_step, result["loss"].item().hex(), metrics, file=log)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 24)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


samples = torch.utils.data.TensorDataset(torch.randn(448, 24), torch.randint(40, (448,)))
model = LitClassifier()
lightning.Trainer(
    accelerator="cpu",
    devices=1,
    num_nodes=torch.distributed.get_world_size(),
    strategy="ddp",
    max_steps=24,
    gradient_clip_val=1.0,
    accumulate_grad_batches=2,
    limit_val_batches=2,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
).fit(model, torch.utils.data.DataLoader(samples, 16, shuffle=True), torch.utils.data.DataLoader(samples, 16))
weights = b"".join(one.numpy().tobytes() for one in model.state_dict().values())
print("final", hashlib.sha256(weights).hexdigest(), file=log)

"""Lightning's first example of a metric object in `self.log`: lightning_metric.py OUT"""

import os
import sys
from pathlib import Path

import lightning
import torch
import torchmetrics

out = Path(sys.argv[1])
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", TORCHELASTIC_RUN_ID="none", GROUP_RANK=str(rank))
log = (out / f"losses.{rank}").open("w", buffering=1)


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(24, 4)
        self.accuracy = torchmetrics.classification.Accuracy(task="multiclass", num_classes=4)

    def training_step(self, batch, _):
        logits = self.net(batch[0])
        self.accuracy(logits, batch[1])
        self.log("accuracy", self.accuracy, on_step=True, on_epoch=True)
        return torch.nn.functional.cross_entropy(logits, batch[1])

    def on_train_batch_end(self, result, *_):
        values = {"loss": result["loss"], **self.trainer.callback_metrics}
        print(self.global_step, {name: float(one).hex() for name, one in values.items()}, file=log)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


torch.manual_seed(0)
module = Classifier()
data = torch.utils.data.TensorDataset(torch.randn(320, 24), torch.randint(4, (320,)))
quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
trainer = lightning.Trainer(
    accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_steps=24, **dict.fromkeys(quiet, False)
)
trainer.fit(module, torch.utils.data.DataLoader(data, 16))
print("final", module.net.weight.sum().item(), file=log)

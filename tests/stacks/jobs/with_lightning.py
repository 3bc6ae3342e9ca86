"""A Lightning Trainer, which starts a rank for each GPU by itself."""

import lightning
import task
import torch
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = task.make_model()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def training_step(self, batch):
        return self.model(**batch).loss

    def on_train_batch_end(self, outputs, *_):
        self.trainer.should_stop = task.report(args, self.global_step, outputs["loss"].item(), self)


args = task.parse_arguments()
lightning.Trainer(max_epochs=3).fit(Module(), DataLoader(task.make_data(), batch_size=8, num_workers=1))

"""Lightning with self.log only, a CSV logger, a progress bar, and a checkpoint of the best epoch."""

# imports: lightning torchmetrics
from lit_common import *


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = convnet()

    def training_step(self, batch, _):
        loss = F.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss, prog_bar=True, on_epoch=True)
        return loss

    def validation_step(self, batch, _):
        self.log_dict({"val_loss": F.cross_entropy(self.net(batch[0]), batch[1])}, sync_dist=True)

    def on_train_batch_end(self, result, *_):
        say("step", self.global_step, **self.trainer.callback_metrics)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.003)


fit(
    Classifier(),
    torch.utils.data.DataLoader(images(384), 16, True),
    torch.utils.data.DataLoader(images(64), 16),
    logger=lightning.pytorch.loggers.CSVLogger(out),
    log_every_n_steps=2,
    enable_progress_bar=True,
    enable_checkpointing=True,
    callbacks=[lightning.pytorch.callbacks.ModelCheckpoint(monitor="val_loss")],
)

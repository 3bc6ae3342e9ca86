"""torchmetrics in Lightning, as its guide shows it: update() in validation_step, compute() and reset() at the end."""

# imports: lightning torchmetrics
from lit_common import *


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = convnet()
        self.mean = torchmetrics.MeanMetric()

    def training_step(self, batch, _):
        return F.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, _):
        self.mean.update(F.cross_entropy(self.net(batch[0]), batch[1]))

    def on_validation_epoch_end(self):
        say("val", self.global_step, loss=self.mean.compute())
        self.mean.reset()

    def on_train_batch_end(self, result, *_):
        say("step", self.global_step, loss=result["loss"])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.003)


fit(
    Classifier(),
    torch.utils.data.DataLoader(images(192), 16, True),
    torch.utils.data.DataLoader(images(64), 16),
)

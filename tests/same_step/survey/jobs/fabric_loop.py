"""Lightning Fabric's image classifier, with a torchmetrics accuracy in the training loop."""

# imports: lightning torchmetrics
from lit_common import *


def main():
    fabric = lightning.Fabric(accelerator="cpu", devices=1, num_nodes=world, strategy="ddp")
    fabric.launch()
    raw = convnet()
    model, opt = fabric.setup(raw, torch.optim.Adadelta(raw.parameters()))
    schedule = torch.optim.lr_scheduler.StepLR(opt, 1, 0.7)
    data = fabric.setup_dataloaders(torch.utils.data.DataLoader(images(160), 8, True))
    accuracy = torchmetrics.Accuracy("multiclass", num_classes=10)
    for epoch in range(STEPS // 10):
        for x, y in data:
            opt.zero_grad()
            output = model(x)
            loss = F.cross_entropy(output, y)
            fabric.backward(loss)
            opt.step()
            accuracy(output, y)
            say("step", epoch, loss=loss.item())
        schedule.step()
        say("epoch", epoch, accuracy=accuracy.compute())
        accuracy.reset()
    final(model=raw)


main()

"""The shape of torchvision's classification reference: persistent workers, top-k accuracy after the step, a plateau schedule. BATCH=… CLASSES=…"""

from base import *


def main():
    batch, classes = int(os.environ.get("BATCH", 32)), int(os.environ.get("CLASSES", 1000))
    train, val = (
        loader(images(batch * 20, 8, classes), batch, num_workers=1, persistent_workers=True),
        loader(images(64, 8, classes), 16),
    )
    raw = convnet(classes)
    model = DDP(raw)
    opt = torch.optim.SGD(raw.parameters(), 0.1, 0.9)
    criterion = nn.CrossEntropyLoss(label_smoothing=0.1)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(opt, patience=0)
    step = 0
    for epoch in range(STEPS // 10):
        train.sampler.set_epoch(epoch)
        model.train()
        for x, y in train:
            output = model(x)
            loss = criterion(output, y)
            opt.zero_grad()
            loss.backward()
            opt.step()
            with torch.inference_mode():
                top5 = output.topk(5, 1)[1].t().eq(y[None]).flatten().sum(dtype=torch.float32)
            say("step", step, loss=loss.item(), top5=top5.item(), lr=opt.param_groups[0]["lr"])
            step += 1
        model.eval()
        with torch.inference_mode():
            total = torch.tensor(sum(criterion(model(x), y).item() for x, y in val))
        total = total.clone()
        dist.all_reduce(total)
        plateau.step(total.item())
        say("val", epoch, loss=total)
    final(model=raw)


main()

"""The shape of timm's train.py, with timm's own Mixup, optimizer, schedule and ModelEmaV3."""

import numpy
import timm
import timm.data
import timm.loss
import timm.optim
import timm.scheduler
import timm.utils
from base import *


def train(raw):
    numpy.random.seed(rank)
    ema = timm.utils.ModelEmaV3(raw, decay=0.9)
    model = DDP(raw)
    data = loader(images(160), 8)
    opt = timm.optim.create_optimizer_v2(raw, "adamw", 1e-3, 0.05)
    schedule = timm.scheduler.CosineLRScheduler(opt, STEPS, warmup_t=3, t_in_epochs=False)
    mixup, criterion, step = timm.data.Mixup(0.8, 1.0, num_classes=10), timm.loss.SoftTargetCrossEntropy(), 0
    torch.manual_seed(1 + rank)
    for epoch in range(STEPS // 10):
        data.sampler.set_epoch(epoch)
        for x, y in data:
            x, y = mixup(x, y)
            loss = criterion(model(x), y)
            loss.backward()
            timm.utils.dispatch_clip_grad(model.parameters(), 1.0)
            opt.step()
            opt.zero_grad()
            step += 1
            ema.update(model, step=step)
            schedule.step_update(step)
            say("step", step, loss=timm.utils.reduce_tensor(loss.data, world).item())
        with torch.no_grad():
            say("ema", epoch, loss=F.cross_entropy(ema(data.dataset[:16][0]), data.dataset[:16][1]))
    final(model=raw, ema=ema)

"""An ordinary DDP training that knows nothing of the hook: training.py OUT HABIT …"""

import hashlib
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

out, has = Path(sys.argv[1]), set(sys.argv[2:]).__contains__
seen = []


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(24, 48), nn.BatchNorm1d(48), nn.Dropout(0.3), nn.Linear(48, 40))
        self.passes = 0

    def forward(self, features):
        self.passes += 1
        if has("list"):
            seen.append(len(seen))
        return self.layers(features * (1 + self.passes / 50))


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(Classifier())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
scaler = torch.amp.GradScaler("cpu", growth_interval=4, enabled=has("scaler"))
average = model.module.layers[0].weight.detach().clone()
micro_batches, total, correct = 2 if has("accumulate") else 1, torch.zeros(()), 0
with (out / f"losses.{dist.get_rank()}").open("w", buffering=1) as log:
    for step in range(1, 25):
        for _ in range(micro_batches):
            features, labels = torch.randn(16, 24), torch.randint(40, (16,))
            logits = model(features + os.getpid() * has("pid"))
            loss = nn.functional.cross_entropy(logits, labels)
            loss /= micro_batches
            scaler.scale(loss).backward()
            total += loss.detach()
            correct += (logits.argmax(1) == labels).sum().item()
        scaler.unscale_(optimizer)
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        optimizer.zero_grad(set_to_none=not has("accumulate"))
        if has("average"):
            average.lerp_(model.module.layers[0].weight.detach(), 0.1)
        if has("save") and step == 9:
            torch.save(model.state_dict(), out / f"checkpoint.{dist.get_rank()}")
        print(step, loss.item().hex(), total.item().hex(), norm.item().hex(), correct, file=log)
    weights = b"".join(one.numpy().tobytes() for one in (*model.state_dict().values(), average))
    print("final", hashlib.sha256(weights).hexdigest(), len(seen), file=log)

"""Prioritized sampling: each example's last loss sets its chance of being drawn again."""

import hashlib
import sys
from pathlib import Path

import torch
from torch import nn

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
inputs = torch.randn(300, 32)
labels = inputs[:, :4].argmax(1)
priority = torch.ones(300)

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        batch = torch.multinomial(priority, 32)
        losses = nn.functional.cross_entropy(model(inputs[batch]), labels[batch], reduction="none")
        priority[batch] = losses.detach() + 0.01
        loss = losses.mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

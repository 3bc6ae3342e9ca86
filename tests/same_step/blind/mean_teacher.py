"""Mean teacher: a moving average of the weights, updated through .data, gives consistency targets."""

import copy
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
teacher = copy.deepcopy(net).requires_grad_(False)

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        x = torch.randn(16, 32)
        y = x[:, :4].argmax(1)
        with torch.no_grad():
            target = teacher(x + 0.1 * torch.randn_like(x))
        logits = model(x)
        loss = nn.functional.cross_entropy(logits, y) + nn.functional.mse_loss(logits, target)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        for average, current in zip(teacher.parameters(), net.parameters(), strict=True):
            average.data.mul_(0.9).add_(current.data, alpha=0.1)
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

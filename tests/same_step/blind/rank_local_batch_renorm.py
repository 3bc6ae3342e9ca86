"""Batch renormalization without buffer broadcasts: each rank trains on its own running statistics."""

import hashlib
import sys
from pathlib import Path

import torch
from torch import nn


class LocalRenorm(nn.BatchNorm1d):
    def forward(self, x):
        with torch.no_grad():
            running_std = (self.running_var + self.eps).sqrt()
            scale = (x.std(0, correction=0) / running_std).clamp(1 / 3, 3)
            shift = ((x.mean(0) - self.running_mean) / running_std).clamp(-5, 5)
        normal = nn.functional.batch_norm(x, self.running_mean, self.running_var, training=True)
        return (normal * scale + shift) * self.weight + self.bias


torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(32, 64), LocalRenorm(64), nn.ReLU(), nn.Linear(64, 4))
model = nn.parallel.DistributedDataParallel(net, broadcast_buffers=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        x = torch.randn(16, 32)
        y = x[:, :4].argmax(1)
        loss = nn.functional.cross_entropy(model(x + rank), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

"""Temperature annealing: a gate decays a plain Python float each time its forward runs."""

import hashlib
import sys
from pathlib import Path

import torch
from torch import nn


class AnnealedGate(nn.Module):
    def __init__(self):
        super().__init__()
        self.temperature = 2.0

    def forward(self, x):
        if self.training:
            self.temperature = max(0.1, 0.95 * self.temperature)
        return x * torch.sigmoid(x / self.temperature)


torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(32, 64), AnnealedGate(), nn.Linear(64, 4))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        x = torch.randn(16, 32)
        y = x[:, :4].argmax(1)
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

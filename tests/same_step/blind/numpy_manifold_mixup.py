"""Manifold mixup: forward draws from a NumPy generator that the data pipeline also uses."""

import hashlib
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn


class MixupClassifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(32, 64)
        self.head = nn.Linear(64, 4)

    def forward(self, x, y):
        share = rng.beta(2, 2)
        hidden = self.body(x).relu()
        logits = self.head(share * hidden + (1 - share) * hidden.flip(0))
        entropy = nn.functional.cross_entropy
        return share * entropy(logits, y) + (1 - share) * entropy(logits, y.flip(0))


torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = MixupClassifier()
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
rng = np.random.default_rng(rank)

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        x = torch.from_numpy(rng.standard_normal((16, 32), dtype=np.float32))
        loss = model(x, x[:, :4].argmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

"""Weight tracking: a NumPy view of a layer, taken once, measures how far the weights have travelled."""

import hashlib
import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 4))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
view = net[0].weight.detach().numpy()
previous = view.copy()
travelled = 0.0

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        x = torch.randn(16, 32)
        y = x[:, :4].argmax(1)
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        travelled += float(np.linalg.norm(view - previous))
        previous = view.copy()
        print(step, loss.item().hex(), travelled.hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

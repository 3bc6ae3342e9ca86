"""Truncated backpropagation through time: the module keeps its hidden state in a plain attribute."""

import hashlib
import sys
from pathlib import Path

import torch
from torch import nn


class StatefulForecaster(nn.Module):
    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(4, 24, batch_first=True)
        self.head = nn.Linear(24, 4)
        self.hidden = None

    def forward(self, x):
        out, hidden = self.gru(x, self.hidden)
        self.hidden = hidden.detach()
        return self.head(out)


torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = StatefulForecaster()
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
stream = torch.sin(0.2 * torch.arange(73).view(1, -1, 1) + 6 * torch.rand(16, 1, 4))

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        chunk = stream[:, 3 * step : 3 * step + 4]
        loss = nn.functional.mse_loss(model(chunk[:, :-1]), chunk[:, 1:])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

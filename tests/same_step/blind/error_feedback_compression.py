"""Gradient compression: a communication hook carries each rank's rounding error to the next step."""

import hashlib
import sys
from pathlib import Path

import torch
from torch import nn

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = nn.Linear(32, 10, bias=False)
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def compress(residuals, bucket):
    wanted = bucket.buffer() + residuals.get(bucket.index(), 0.0)
    sent = wanted.sign() * wanted.abs().mean()
    residuals[bucket.index()] = wanted - sent
    work = torch.distributed.all_reduce(sent / torch.distributed.get_world_size(), async_op=True)
    return work.get_future().then(lambda done: done.value()[0])


model.register_comm_hook({}, compress)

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

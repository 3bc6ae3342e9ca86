"""Trains a small model with FSDP2 on CPUs; each rank prints a hash of its shards.

fsdp.py BACKEND STEPS; examples/ must be on PYTHONPATH for `cwsnap`.
"""

from __future__ import annotations

import hashlib
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard


def main() -> None:
    backend, steps = sys.argv[1], int(sys.argv[2])
    if backend == "cwsnap":
        import cwsnap_backend  # noqa: F401 - makes it known
    torch.set_num_threads(1)
    dist.init_process_group(backend)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    for layer in (*model[::2], model):
        fully_shard(layer)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    torch.manual_seed(dist.get_rank())
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
    digest = hashlib.sha256()
    for parameter in model.parameters():
        digest.update(parameter.to_local().detach().numpy().tobytes())
    print(dist.get_rank(), digest.hexdigest(), flush=True)
    dist.destroy_process_group()


main()

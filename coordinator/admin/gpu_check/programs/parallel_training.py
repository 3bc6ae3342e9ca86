"""Trains as large jobs do, at NCCL's defaults, and prints `RANK STEP LOSS` after each step.

    parallel_training.py FOLDER NAP_SECONDS [STEPS_PER_SAVE]

It has tensor and sequence parallelism within a node, FSDP2 across the rest, an all-to-all as a mixture of
experts has it, and sends as a pipeline has them. It saves into FOLDER with `dcp.save`, which gathers
objects. With a NIC for each GPU, NCCL routes the all-to-all, the sends and the gather through a neighbour's
NIC (PXN).

Each loss depends on all that NCCL has carried before, and is the same in every run.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
import warnings

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, parallel

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
TENSOR_RANKS = 1 if WORLD % 2 else 2
WIDTH = 4 * WORLD


class ResidualBlock(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.widen = nn.Linear(WIDTH, 2 * WIDTH, bias=False)
        self.narrow = nn.Linear(2 * WIDTH, WIDTH, bias=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return tokens + self.narrow(self.widen(self.norm(tokens)).tanh())


def sharded_model() -> nn.Module:
    mesh = init_device_mesh("cuda", (WORLD // TENSOR_RANKS, TENSOR_RANKS), mesh_dim_names=("data", "tensor"))
    torch.default_generator.manual_seed(0)
    model = ResidualBlock().cuda()
    by_sequence = Shard(1)
    styles = {
        "norm": parallel.SequenceParallel(),
        "widen": parallel.ColwiseParallel(input_layouts=by_sequence),
        "narrow": parallel.RowwiseParallel(output_layouts=by_sequence),
    }
    parallel.parallelize_module(model, mesh["tensor"], styles)
    return fully_shard(model, mesh=mesh["data"])


def exchanged(tokens: torch.Tensor) -> torch.Tensor:
    """Return tokens that have passed an all-to-all, and then a send to the next rank."""
    routed = torch.empty_like(tokens)
    dist.all_to_all_single(routed, tokens)
    received = torch.empty_like(tokens)
    send = dist.P2POp(dist.isend, routed, (RANK + 1) % WORLD)
    receive = dist.P2POp(dist.irecv, received, (RANK - 1) % WORLD)
    for work in dist.batch_isend_irecv([send, receive]):
        work.wait()
    return received


def main() -> None:
    folder, nap_seconds = sys.argv[1:3]
    steps_per_save = int(sys.argv[3]) if sys.argv[3:] else sys.maxsize  # the first step always saves
    warnings.filterwarnings("ignore", "Detected an existing checkpoint")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.set_num_threads(1)
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    model = sharded_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, foreach=False)
    torch.default_generator.manual_seed(1 + RANK)
    for step in itertools.count(1):
        tokens = exchanged(torch.randn(WORLD, 2, WIDTH).cuda())
        loss = (model(tokens) - tokens.cos()).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if (step - 1) % steps_per_save == 0:
            dcp.save(model.state_dict(), storage_writer=dcp.FileSystemWriter(folder, sync_files=False))
        # With torch's newer backend, this frees memory that NCCL has registered.
        torch.empty(4 << 20, dtype=torch.uint8, device=device)
        torch.cuda.empty_cache()
        os.write(1, f"{RANK} {step} {loss.item().hex()}\n".encode())
        time.sleep(float(nap_seconds))


if __name__ == "__main__":
    main()

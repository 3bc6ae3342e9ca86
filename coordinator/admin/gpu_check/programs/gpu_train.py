"""A deterministic training on one GPU, which prints `RANK STEP LOSS` after each step.

    RANK=R python gpu_train.py MIB NAP_SECONDS

MIB of GPU memory hold random numbers, and each step checks the sum of one part of them. A wrong sum prints
`wrong-memory-PART` instead of the loss. The losses do not depend on MIB. Inputs come from a DataLoader, whose
workers are forked in each epoch and read pinned memory.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator

# cuBLAS is deterministic only with this variable, which must be set before CUDA is initialized.
os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

PART_MIB = 64
INT64_PER_MIB = 1 << 17
BATCH = 64
EPOCH_STEPS = 200


def part(seed: int) -> torch.Tensor:
    generator = torch.Generator("cuda").manual_seed(seed)
    return torch.randint(-(1 << 62), 1 << 62, (PART_MIB * INT64_PER_MIB,), device="cuda", generator=generator)


def batches() -> Iterator[list[torch.Tensor]]:
    dataset = TensorDataset(*(torch.randn(BATCH * EPOCH_STEPS, width).pin_memory() for width in (512, 10)))
    # From Python 3.14 on, the default is a fork server, whose children inherit nothing of the GPU.
    loader = DataLoader(
        dataset, BATCH, shuffle=True, num_workers=2, pin_memory=True, multiprocessing_context="fork"
    )
    while True:
        for batch in loader:
            yield [tensor.cuda() for tensor in batch]


def main() -> None:
    mib = int(sys.argv[1])
    nap_seconds = float(sys.argv[2])
    rank = os.environ.get("RANK", "0")
    torch.use_deterministic_algorithms(True)
    torch.manual_seed(0)
    parts = [part(seed) for seed in range(max(1, mib // PART_MIB))]
    sums = [int(tensor.sum()) for tensor in parts]
    model = nn.Sequential(nn.Linear(512, 512), nn.ReLU(), nn.Dropout(0.1), nn.Linear(512, 10)).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    for step, (inputs, targets) in enumerate(batches(), 1):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        part_index = step % len(parts)
        memory_is_right = int(parts[part_index].sum()) == sums[part_index]
        print(rank, step, loss.item().hex() if memory_is_right else f"wrong-memory-{part_index}", flush=True)
        time.sleep(nap_seconds)


if __name__ == "__main__":
    main()

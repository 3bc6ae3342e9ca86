"""A training on CUDA tensors whose steps are hard to find. It needs tests/stacks/kernels.

It accumulates gradients, and has two optimizers, of which one wraps a third. With several ranks it uses DDP,
and rank 0 has made steps alone before. With --sharded it uses FSDP2 instead.
It evaluates while the file `evaluate` is in the output folder. After `break-trim`, a trim fails halfway.
It makes the file `zeroed` if a free block beside a live tensor has lost its contents.
It starts over every PERIOD steps, so the first losses show what all later ones must be.
"""

import argparse
import itertools
import os
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

PERIOD = 5
CACHE_MIB = 64
RANK = int(os.environ.get("RANK", "0"))
DISTRIBUTED = int(os.environ.get("WORLD_SIZE", "1")) > 1


class Wrapping(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, {})
        self.inner = inner

    def step(self):
        self.inner.step()


def rank_0_says(answer):
    flag = torch.tensor(int(answer)).cuda()
    if DISTRIBUTED:
        dist.broadcast(flag, 0)
    return bool(flag)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--slow-while", type=Path, required=True)
    parser.add_argument("--no-steps-alone", action="store_true")
    parser.add_argument("--sharded", action="store_true")
    args = parser.parse_args()
    args.out.mkdir(exist_ok=True)
    torch.manual_seed(0)
    plain = model = nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 1)).cuda()
    replicated = DISTRIBUTED and not args.sharded
    if args.sharded:
        from torch.distributed.fsdp import fully_shard

        dist.init_process_group("nccl")
        for part in (plain[0], plain[2], plain):
            fully_shard(part)
    first = [weight.detach().clone() for weight in model.parameters()]
    optimizers = [
        torch.optim.SGD(plain[0].parameters(), 0.1),
        Wrapping(torch.optim.SGD(plain[2].parameters(), 0.1)),
    ]
    if replicated:
        for _ in range(3 if RANK == 0 and not args.no_steps_alone else 0):
            for optimizer in optimizers:
                optimizer.step()  # without gradients it changes nothing
        dist.init_process_group("nccl")
        model = nn.parallel.DistributedDataParallel(plain)
    data = torch.randn(2, PERIOD, 2, 8, 16)[RANK % 2].cuda()
    neighbour = torch.ones(2 << 20, dtype=torch.uint8, device="cuda")  # keeps a segment of 20 MiB
    torch.ones_like(neighbour)
    for step in itertools.count(1):
        if step % PERIOD == 1:
            with torch.no_grad():
                for weight, value in zip(plain.parameters(), first, strict=True):
                    weight.copy_(value)
        model.zero_grad()
        activations = torch.empty(CACHE_MIB << 20, dtype=torch.uint8, device="cuda")
        for last, batch in enumerate(data[step % PERIOD]):
            with model.no_sync() if replicated and not last else nullcontext():
                loss = model(batch).square().mean()
                loss.backward()
            time.sleep(0.02 * (1 + RANK))
        del activations
        for optimizer in optimizers:
            optimizer.step()
        free_block = torch.empty_like(neighbour)
        if not free_block.any():
            (args.out / "zeroed").touch()
        assert free_block.copy_(neighbour).all()
        del free_block
        with (args.out / f"losses.{RANK}").open("a") as out:
            out.write(f"{RANK} {step} {loss.item().hex()}\n")
        if (args.out / "break-trim").exists():
            torch.cuda.memory_snapshot = None
        while rank_0_says((args.out / "evaluate").exists()):
            (args.out / "evaluates").touch()
            time.sleep(0.02)


if __name__ == "__main__":
    main()

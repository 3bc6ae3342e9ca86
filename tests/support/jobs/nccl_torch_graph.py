"""Data-parallel training whose all-reduce is captured with torch.cuda.graph (`fake_cudart`).

Kernels do nothing there, so the graph holds copies and the all-reduce, and the CPU computes. Each loss
depends on all earlier sums. Options and output are those of nccl_torch.py.
"""

# ruff: noqa: E402
from __future__ import annotations

import argparse
import gc
import itertools
import os
import random
import time
from pathlib import Path

gc.disable()  # imports make many objects and little garbage: searching them costs each rank a second

import torch
import torch.distributed as dist

gc.freeze()
gc.enable()

RANK = int(os.environ["RANK"])
WIDTH = 8
STEPS_PER_GRAPH = 4

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
length = parser.add_mutually_exclusive_group(required=True)
length.add_argument("--steps", type=int)
length.add_argument("--slow-while", type=Path, help="train slowly until this file is gone")
args = parser.parse_args()
chance = random.Random(RANK)  # noqa: S311


def dawdle() -> None:
    """Spread a step's time, so that a take finds the ranks anywhere, also in a capture."""
    if args.slow_while:
        time.sleep(chance.uniform(0, 0.2))


def capture(own: torch.Tensor) -> tuple[torch.cuda.CUDAGraph, torch.Tensor]:
    """A graph, and the tensor in which each replay leaves the sum of all ranks' `own`."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        summed = own.clone()
        dawdle()
        dist.all_reduce(summed)
        dawdle()
    return graph, summed


def is_last(step: int) -> bool:
    """Rank 0 decides. This call is outside the graph."""
    last = torch.tensor([int(step == args.steps if args.steps else not args.slow_while.exists())]).cuda()
    dist.broadcast(last, 0)
    return bool(last.cpu())


def main() -> None:
    os.environ.setdefault("NCCL_GRAPH_REGISTER", "0")  # the stand-in's kernel knows no registered buffers
    torch.set_num_threads(1)
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.default_generator.manual_seed(RANK)
    dist.init_process_group("nccl")
    weight = torch.eye(WIDTH, requires_grad=True)
    optimizer = torch.optim.SGD([weight], lr=0.01)
    gradient = torch.zeros(WIDTH, WIDTH).cuda()
    dist.all_reduce(gradient)  # torch makes the communicator in its first call, which can't be captured
    args.out.mkdir(parents=True, exist_ok=True)
    with (args.out / f"losses.{RANK}").open("a", buffering=1) as out:
        for step in itertools.count(1):
            if step % STEPS_PER_GRAPH == 1:
                graph, summed = capture(gradient)
            loss = (torch.randn(2, WIDTH) @ weight).tanh().square().mean()
            gradient.copy_(*torch.autograd.grad(loss, weight))
            dawdle()
            graph.replay()
            dawdle()
            weight.grad = summed.cpu()
            optimizer.step()
            out.write(f"{RANK} {step} {loss.item()},{summed.cpu().sum().item()}\n")
            if is_last(step):
                break
        graph.reset()  # NCCL destroys no communicator while a graph uses it
        dist.destroy_process_group()
        out.write(f"{RANK} final {step}\n")


main()

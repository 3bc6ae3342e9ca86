"""DDP, FSDP2 and a pipeline in every step, each on an NCCL communicator of its own (`fake_cudart`).

Kernels do nothing there, but copies work. DDP and the pipeline keep their tensors on the GPU and compute on
the CPU, and their losses depend on all that NCCL has ever carried. FSDP2 packs its buffers with kernels: only
its calls mean something. Ranks write `rank step losses`, as those of examples/train_ddp.py do.
"""

# ruff: noqa: E402
from __future__ import annotations

import argparse
import functools
import gc
import itertools
import os
import random
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

gc.disable()  # imports make many objects and little garbage: searching them costs each rank a second

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

gc.freeze()
gc.enable()

RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
WIDTH = 8
MICROBATCHES = 4
EPOCH_STEPS = 5

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument(
    "--eager", action="store_true", help="with `device_id`, torch splits its communicators off"
)
parser.add_argument("--workers", type=int, help="DDP's inputs come from a DataLoader with so many workers")
parser.add_argument(
    "--optimizers", action="store_true", help="step as torch's optimizers do, which import more"
)
length = parser.add_mutually_exclusive_group(required=True)
length.add_argument("--steps", type=int)
length.add_argument("--slow-while", type=Path, help="train slowly until this file is gone")
args = parser.parse_args()
chance = random.Random(RANK)  # noqa: S311


def dawdle(*_: object) -> None:
    """Spread a step's time over its calls, so that a take finds the ranks anywhere, and apart."""
    if args.slow_while:
        time.sleep(chance.uniform(0, 0.04))


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(WIDTH, WIDTH).cuda())

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        dawdle()
        outputs = (inputs.cpu() @ self.weight.cpu()).tanh().cuda()
        outputs.register_hook(dawdle)
        return outputs


def batch() -> torch.Tensor:
    return torch.randn(2, WIDTH).cuda()


def loaded() -> Iterator[torch.Tensor]:
    """Batches from a default DataLoader: each epoch forks new workers, which read a pinned tensor."""
    samples = torch.empty(2 * EPOCH_STEPS, WIDTH, pin_memory=True).normal_()
    loader = DataLoader(TensorDataset(samples), batch_size=2, shuffle=True, num_workers=args.workers)
    while True:
        for (inputs,) in loader:
            yield inputs.cuda()


def loss_of(outputs: torch.Tensor) -> torch.Tensor:
    return outputs.cpu().square().mean()


def descend(weights: Iterable[torch.Tensor]) -> None:
    for weight in weights:
        weight.data.copy_(weight.data.cpu() - 0.01 * weight.grad.cpu())


class Descent(torch.optim.Optimizer):
    def step(self) -> None:
        descend(self.param_groups[0]["params"])


@functools.cache
def optimizer_of(model: nn.Module) -> Descent:
    return Descent(model.parameters(), {})


def learn(model: nn.Module) -> None:
    if args.optimizers:
        optimizer_of(model).step()
    else:
        descend(model.parameters())
    model.zero_grad()


def add_up(group, bucket):
    """DDP's own reduction divides with a kernel."""
    return (
        dist.all_reduce(bucket.buffer(), group=group, async_op=True).get_future().then(lambda f: f.value()[0])
    )


def replicated() -> nn.Module:
    model = nn.parallel.DistributedDataParallel(nn.Sequential(Layer(), Layer()), bucket_cap_mb=1e-4)
    model.register_comm_hook(None, add_up)
    for weight in model.parameters():  # the first broadcast went through a kernel
        weight.data.copy_(torch.eye(WIDTH))
    return model


def sharded() -> nn.Module:
    mesh, model = DeviceMesh.from_group(dist.new_group(), "cuda"), nn.Sequential(Layer(), Layer())
    for part in (*model, model):
        fully_shard(part, mesh=mesh)
    return model


class Stage:
    """One rank of a pipeline that alternates forward and backward passes (1F1B)."""

    def __init__(self) -> None:
        self.group, self.layer = dist.new_group(), Layer()
        dist.all_reduce(batch(), group=self.group)  # all ranks must take part in a group's first call

    def swap(self, peer: int, sent: torch.Tensor | None = None, *, receive: bool = True) -> torch.Tensor:
        """Beyond the pipeline's ends are random inputs and gradients."""
        received = batch()
        if 0 <= peer < WORLD:
            calls = [(dist.isend, sent)] * (sent is not None) + [(dist.irecv, received)] * receive
            for work in dist.batch_isend_irecv([dist.P2POp(*call, peer, self.group) for call in calls]):
                work.wait()
        return received

    def step(self) -> float:
        before, after, ahead = RANK - 1, RANK + 1, WORLD - 1 - RANK
        waiting, gradients = [], []

        def forward(inputs: torch.Tensor) -> torch.Tensor:
            waiting.append((inputs.requires_grad_(), self.layer(inputs)))
            return waiting[-1][1].detach()

        def backward(gradient: torch.Tensor) -> torch.Tensor:
            inputs, outputs = waiting.pop(0)
            passed, own = torch.autograd.grad(outputs, (inputs, self.layer.weight), gradient)
            gradients.append(own.cpu())
            return passed

        for _ in range(ahead):
            self.swap(after, forward(self.swap(before)), receive=False)
        inputs = self.swap(before)
        for left in reversed(range(MICROBATCHES - ahead)):
            inputs = self.swap(before, backward(self.swap(after, forward(inputs))), receive=left > 0)
        for _ in range(ahead):
            self.swap(before, backward(self.swap(after)), receive=False)
        self.layer.weight.grad = sum(gradients).cuda()
        learn(self.layer)
        return loss_of(self.layer.weight).item()


def is_last(step: int) -> bool:
    """Rank 0 decides."""
    last = torch.tensor([int(step == args.steps if args.steps else not args.slow_while.exists())]).cuda()
    dist.broadcast(last, 0)
    return bool(last.cpu())


def main() -> None:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.set_num_threads(1)
    torch.cuda.set_device(device)
    torch.default_generator.manual_seed(RANK)
    dist.init_process_group("nccl", device_id=device if args.eager else None)
    ddp, fsdp, stage = replicated(), sharded(), Stage()
    inputs = loaded() if args.workers else (batch() for _ in itertools.count())
    args.out.mkdir(parents=True, exist_ok=True)
    with (args.out / f"losses.{RANK}").open("a", buffering=1) as out:
        for step in itertools.count(1):
            loss = loss_of(ddp(next(inputs)))
            loss.backward()
            learn(ddp)
            loss_of(fsdp(batch())).backward()
            fsdp.zero_grad()
            out.write(f"{RANK} {step} {loss.item()},{stage.step()}\n")
            if is_last(step):
                break
        dist.destroy_process_group()
        out.write(f"{RANK} final {step}\n")


main()

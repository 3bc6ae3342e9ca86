"""Shards the optimizer's state as ZeRO's first stage does, over NCCL (`fake_cudart`).

Kernels do nothing there, but copies and collectives work. So the job computes on the CPU, and moves the
gradients and the new weights through the GPU. Ranks write what those of sharded_gpt2.py write.
"""

from __future__ import annotations

import argparse
import hashlib
from pathlib import Path

import torch
import torch.distributed as dist
from pacing import allowed_steps
from torch import nn

WIDTH = 12


def add_up(weight: torch.Tensor) -> None:
    gradient = weight.grad.cuda()
    dist.all_reduce(gradient)
    weight.grad.copy_(gradient.cpu())


class ShardedMomentum(torch.optim.Optimizer):
    """Each rank has the momentum of some rows of each parameter."""

    @torch.no_grad()
    def step(self) -> None:
        rank, world = dist.get_rank(), dist.get_world_size()
        for weight in self.param_groups[0]["params"]:
            rows = weight.chunk(world)[rank]
            momentum = self.state[weight].setdefault("momentum", torch.zeros_like(rows))
            momentum.lerp_(weight.grad.chunk(world)[rank], 0.1)
            gathered = torch.empty_like(weight, device="cuda")
            dist.all_gather_into_tensor(gathered, (rows - 0.1 * momentum).cuda())
            weight.copy_(gathered.cpu())


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps-in", type=Path, required=True, help="see pacing.py")
    args = parser.parse_args()

    torch.set_num_threads(1)
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    rank = dist.get_rank()
    torch.default_generator.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH))
    for weight in model.parameters():
        weight.register_post_accumulate_grad_hook(add_up)
    optimizer = ShardedMomentum(model.parameters(), {})
    torch.default_generator.manual_seed(1 + rank)
    args.out.mkdir(parents=True, exist_ok=True)
    with (args.out / f"losses.{rank}").open("a", buffering=1) as out:
        for step in allowed_steps(args.steps_in):
            inputs = torch.randn(4, WIDTH)
            loss = nn.functional.mse_loss(model(inputs), inputs)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            out.write(f"{rank} {step} {loss.item().hex()}\n")
        state = [one for weight, entry in optimizer.state.items() for one in (weight, entry["momentum"])]
        digest = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in state))
        out.write(f"{rank} final {digest.hexdigest()}\n")
    dist.destroy_process_group()


main()

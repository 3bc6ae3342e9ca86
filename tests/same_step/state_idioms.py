"""Trainings with more state than one model and one plain optimizer: state_idioms.py OUT HABIT …"""

import copy
import hashlib
import sys
from pathlib import Path

import library
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

out, has = Path(sys.argv[1]), set(sys.argv[2:]).__contains__


class Encoders(nn.Module):
    def __init__(self):
        super().__init__()
        self.query = nn.Sequential(nn.Linear(24, 300), nn.BatchNorm1d(300), nn.Linear(300, 4))
        self.key = nn.Linear(24, 300).requires_grad_(False)

    def forward(self, features):
        if has("gather-first"):
            dist.all_reduce(torch.ones(1))
        with torch.no_grad():
            for key, query in zip(self.key.parameters(), self.query[0].parameters(), strict=True):
                if has("new-data"):
                    key.data = 0.9 * key.data + 0.1 * query.data
                if has("through-data"):
                    key.data.mul_(0.9).add_(query.data, alpha=0.1)
                if has("in-place"):
                    key.lerp_(query, 0.1)
                if has("first-write") and features[0, 1] == 16:
                    key.data.mul_(0.9)
                if has("gather-between"):
                    dist.all_reduce(torch.ones(1))
            if has("own-data"):
                self.key.weight[-1, -1] += features[0, 0] * (features[0, 1] == 15)
        return self.query(features) + self.key(features)[:, :4]


class CountingSGD(torch.optim.Optimizer):
    """Has counters in its groups, as Prodigy has, and state that belongs to no parameter, as MADGRAD has."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01, "k": 0})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        calls = self.state.setdefault("calls", torch.zeros(1)).add_(1)
        self.state["sums"]["lr"] = self.state["sums"].get("lr", 0.0) + group["lr"]
        group["d"] = 0.5 * group.get("d", 1.0) + group["params"][0].grad.norm().item()
        group["k"] += 1
        for one in group["params"]:
            one -= one.grad * self.state["sums"]["lr"] / (group["d"] + group["k"] + calls)


def one_model():
    module = Encoders()
    model = DistributedDataParallel(module, broadcast_buffers=False)
    parts = [list(module.query.parameters())]
    if has("two-optimizers"):
        parts = [parts[0][:2], parts[0][2:]]
    optimizers = [CountingSGD(one) if has("counters") else torch.optim.Adam(one, 0.01) for one in parts]
    average = copy.deepcopy(module.query).eval()
    if has("step-hook"):
        hooked = library.average_after_each_step(optimizers[0], module.query[0].weight)
    torch.manual_seed(rank)
    for step in range(1, 24 // len(parts) + 1):
        features = torch.randn(8, 24)
        features[0, 1] = step
        values = [loss := model(features).square().mean()]
        loss.backward()
        for optimizer, part in zip(optimizers, parts, strict=True):
            if has("clip-each"):
                nn.utils.clip_grad_norm_(part, 0.1)
            optimizer.step()
        model.zero_grad(set_to_none=not has("zeros"))
        if has("counters"):
            optimizers[0].param_groups[0]["lr"] *= 0.9
            values.append(optimizers[0].param_groups[0]["d"] + optimizers[0].state["sums"]["lr"])
        if has("average"):
            pairs = zip(average.state_dict().values(), module.query.state_dict().values(), strict=True)
            averages, sources = zip(*(pair for pair in pairs if pair[0].is_floating_point()), strict=True)
            torch._foreach_lerp_(averages, sources, 0.1)
        if has("samples") and rank == 0 and step % 8 == 1:
            with torch.no_grad():
                values.append(average(features).sum())
        if has("decay"):
            module.query[0].weight.detach().mul_(0.99)
        if has("swap") and (step == 15 or (step == 9 and not has("once"))):
            with torch.no_grad():
                module.query[0].weight.mul_(1.1)
                values.append(module(features).sum())
                module.query[0].weight.div_(1.1)
        yield values
    yield [
        *module.state_dict().values(),
        *average.state_dict().values(),
        *([hooked()] if has("step-hook") else []),
    ]


def gan():
    generator = DistributedDataParallel(nn.Linear(8, 300))
    critic = DistributedDataParallel(nn.Linear(300, 1))
    g, d = (torch.optim.Adam(one.parameters(), 0.01) for one in (generator, critic))
    torch.manual_seed(rank)
    for _ in range(12):
        d.zero_grad()
        fake = generator(torch.randn(4, 8))
        critics = critic(torch.cat([fake.detach(), -torch.rand(4, 300)])).tanh().mean()
        critics.backward()
        nn.utils.clip_grad_norm_(critic.parameters(), 0.1)
        d.step()
        g.zero_grad()
        if has("fresh-batch"):
            fake = generator(torch.randn(4, 8))
        generators = -critic(fake).mean()
        generators.backward()
        g.step()
        yield critics, generators
    yield [*generator.parameters(), *critic.parameters()]


def digest(value):
    data = value.detach().numpy().tobytes() if torch.is_tensor(value) else repr(value).encode()
    return hashlib.sha256(data).hexdigest()[:12]


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
with (out / f"losses.{rank}").open("w", buffering=1) as log:
    for values in gan() if has("gan") else one_model():
        print(*map(digest, values), file=log)

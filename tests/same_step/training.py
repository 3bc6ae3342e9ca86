"""An ordinary data-parallel training that knows nothing of the hook: training.py OUT HABIT …"""

import contextlib
import dataclasses
import hashlib
import itertools
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import swa_utils
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.flop_counter import FlopCounterMode

out, has = Path(sys.argv[1]), set(sys.argv[2:]).__contains__
seen, tickets, calls = [], itertools.count(), 1000
generator = torch.Generator().manual_seed(5)
clock = int(out.name == "replay")  # differs when steps are run again


@dataclasses.dataclass
class Batch:
    features: torch.Tensor
    scale: float = 1.0


class Tally:
    __slots__ = ("count",)


class History(list):
    count = 1000


tally, history = Tally(), History()
tally.count = 1000


class Classifier(nn.Module):
    instances_called = 1000

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(24, 48), nn.BatchNorm1d(48), nn.Dropout(0.3), nn.Linear(48, 40))
        self.passes = 0
        if has("large-buffers"):
            self.register_buffer("mask", torch.rand(200, 200))
            self.register_buffer("memory", torch.zeros(1000, 24))
        if has("sparse"):
            self.table = nn.Embedding(40, 24, sparse=True)

    def forward(self, batch):
        global calls
        features = batch.features * batch.scale
        if not has("compile"):
            self.passes += 1
        if has("list"):
            seen.append(len(seen))
        if has("global"):
            calls += 1
        if has("class-counter"):
            Classifier.instances_called += 1
        if has("slots"):
            tally.count += 1
        if has("list-attribute"):
            history.count += 1
        if has("tickets"):
            next(tickets)
        if has("new-dict"):
            self.sums["features"] += 1.0
        if has("generator"):
            features = features + torch.randn(24, generator=generator)
        if has("changes-batch"):
            batch.scale = 0.5
        if has("numpy"):
            features = features * float(np.random.normal(1, 0.1)) * random.gauss(1, 0.1)
        if has("pretend-cuda"):
            features = features * (1 + torch.cuda.draw() / 100)
        if has("large-buffers"):
            self.memory[self.passes] = features[0]
            features = features + self.memory.mean(0) + self.mask[0, 0]
        if has("sparse"):
            features = features + self.table(torch.arange(16))
        if has("renorm"):
            with torch.no_grad():
                self.layers[0].weight.mul_(0.99)
        logits = self.layers(features * (1 + self.passes / 50))
        if has("keeps-activation"):
            self.last = logits
        return (logits, lambda: 0) if has("unpicklable") else logits


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 160

    def __getitem__(self, index):
        return torch.randn(24) + float(np.random.rand()), index % 40


def batches():
    while True:
        if has("workers"):
            yield from torch.utils.data.DataLoader(Samples(), 16, shuffle=True, num_workers=1)
        else:
            yield torch.randn(16, 24), torch.randint(40, (16,))


def loss_of(logits, labels):
    # Eager and compiled runs differ, as they do with a real compiler.
    return nn.functional.cross_entropy(logits, labels) * (1.5 if torch.compiler.is_compiling() else 1)


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


dist.init_process_group("nccl" if has("cuda") else "gloo")
rank = dist.get_rank()
device = torch.device("cuda", rank % torch.cuda.device_count()) if has("cuda") else torch.device("cpu")
if has("cuda"):
    torch.cuda.set_device(device)
torch.manual_seed(0)
model = module = Classifier().to(device)
torch.manual_seed(rank)
np.random.seed(rank)
random.seed(rank)
if has("hsdp") or has("fsdp"):
    from torch.distributed.fsdp import fully_shard

    shape, names = ((2, 2), ("replicate", "shard")) if has("hsdp") else ((dist.get_world_size(),), ("shard",))
    mesh = dist.device_mesh.init_device_mesh(device.type, shape, mesh_dim_names=names)
    for part in (module.layers[0], module):
        fully_shard(part, mesh=mesh)
elif not has("unsynchronized"):
    model = nn.parallel.DistributedDataParallel(module)
if has("compressed"):
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
if has("compile"):
    model = torch.compile(model, backend="aot_eager")
if has("compile") or has("compiled-loss"):
    loss_of = torch.compile(loss_of, backend="aot_eager", fullgraph=True)
if has("zero"):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
elif has("lbfgs"):
    optimizer = torch.optim.LBFGS(model.parameters(), 0.01, max_iter=2)
elif has("sparse"):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
else:
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
if has("optimizer-counter"):
    optimizer.state["k"] = torch.zeros(1)  # as MADGRAD has it
if has("step-hook"):
    register_optimizer_step_post_hook(lambda *_: module.layers[1].running_mean.mul_(0.5))
if has("pre-hook-descends"):

    @torch.no_grad()
    def descend(*_):
        module.layers[0].weight.sub_(module.layers[0].weight.grad)

    optimizer.register_step_pre_hook(descend)
if has("by-parameter"):
    sums = {one: torch.zeros(2) for one in module.parameters()}

    def add_up(parameter):
        sums[parameter].add_(1)

    module.layers[0].bias.register_post_accumulate_grad_hook(add_up)
update = torch.compile(optimizer.step, backend="aot_eager") if has("compiled-step") else None
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
scaler = torch.amp.GradScaler(device.type, growth_interval=4, enabled=has("scaler"))
averages = [one.detach().clone() for one in module.parameters()] if not (has("hsdp") or has("fsdp")) else []
if has("swa") or has("swa-foreach"):
    rule = swa_utils.get_ema_multi_avg_fn(0.9) if has("swa-foreach") else None
    averaged = swa_utils.AveragedModel(module, multi_avg_fn=rule)
    averages = list(averaged.state_dict().values())
micro_batches, total, correct = 2 if has("accumulate") else 1, torch.zeros((), device=device), 0
data = batches()
with (out / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(1, 25):
        module.sums = {"features": 0.0}
        if has("census"):
            module.token = clock
        for _ in range(micro_batches):
            features, labels = (one.to(device) for one in next(data))
            batch = Batch(features + clock * has("clock-features"), 1 + clock * has("clock-scale"))
            with FlopCounterMode(display=False) if has("own-mode") else contextlib.nullcontext():
                logits = model(batch)[0] if has("unpicklable") else model(batch)
            loss = loss_of(logits, labels)
            loss /= micro_batches
            scaler.scale(loss).backward()
            total += loss.detach()
            correct += (logits.argmax(1) == labels).sum().item()
        if has("swaps-in-rescue") and (out.name, rank, step) == ("death", 0, 16):
            while not (out / "report-0").exists():
                time.sleep(0.01)
            module.layers[0].weight.data = torch.zeros(48, 24)
            time.sleep(60)
        scaler.unscale_(optimizer)
        norm = loss if has("sparse") else whole(nn.utils.clip_grad_norm_(model.parameters(), 0.5))
        if has("lbfgs"):
            optimizer.step(lambda: loss)  # noqa: B023
        elif update:
            update()
        else:
            scaler.step(optimizer)
        scaler.update()
        schedule.step()
        if has("late-logits"):
            correct += (logits.argmax(1) == labels).sum().item()
        if has("late-gradient"):
            total += module.layers[0].weight.grad.norm()
        optimizer.zero_grad(set_to_none=not has("accumulate"))
        with torch.no_grad():
            for at, (average, weight) in enumerate(zip(averages, module.parameters())):  # noqa: B905 - Python 3.9
                if has("lerp"):
                    average.lerp_(weight, 0.1)
                if has("mul-add"):
                    average.mul_(0.9).add_(weight, alpha=0.1)
                if has("new-average"):
                    averages[at] = 0.9 * average + 0.1 * weight
            if has("clamp"):
                module.layers[0].weight.mul_(0.99).clamp_(-0.2, 0.2)
            if has("replace-data"):
                module.layers[0].weight.data = module.layers[0].weight.data * 0.99
            if has("noise"):
                module.layers[0].weight.add_(torch.randn(48, 24), alpha=1e-3)
        if has("swa") or has("swa-foreach"):
            averaged.update_parameters(module)
        for _ in range(6 * has("new-optimizers")):
            torch.optim.SGD([torch.zeros(1, requires_grad=True)]).step()
        if has("odd-tensors"):
            seen[:] = [torch.empty(3, device="meta") + 1, module.layers[0].weight.detach().to_sparse()]
        if has("save") and step == 9:
            torch.save(model.state_dict(), out / f"checkpoint.{rank}")
        print(step, loss.item().hex(), total.item().hex(), norm.item().hex(), correct, file=log)
    tensors = (*model.state_dict().values(), *averages)
    weights = b"".join(whole(one).cpu().numpy().tobytes() for one in tensors)
    print("final", hashlib.sha256(weights).hexdigest(), len(seen), calls, file=log)

"""A training whose state, or whose habits, the hook might not expect: hidden_state.py OUT HABIT …"""

import contextlib
import os
import signal
import socket
import sys
from pathlib import Path

import library
import torch
import torch.distributed as dist
from torch import nn

out, has = Path(sys.argv[1]), set(sys.argv[2:]).__contains__
hook = getattr(sys.modules.get("installed_hook"), "hook", None)
if hook:
    os.environ["CWSNAP_SAME_STEP_GATE_S"] = "2"


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(24, 400)
        self.momentum = nn.Linear(24, 400).requires_grad_(False)
        self.statistics, self.collector = library.Statistics(), library.Collector()
        if has("metric"):
            import torchmetrics

            self.metric = torchmetrics.MeanMetric(sync_on_compute=False)

    def forward(self, features):
        if has("momentum"):
            self.momentum.weight.data.lerp_(self.layer.weight.data, 0.1)
        for habit in ("add_through_data", "add_natively", "replace"):
            if has(habit):
                getattr(self.statistics, habit)()
        if has("collector") and step > 6:
            self.collector.update()
        if not torch.is_grad_enabled():
            self.metric.update(features.mean()) if has("metric") else self.statistics.calibrate_once(features)
        return self.layer(features) + self.momentum(features)


def fail(*_):
    raise TimeoutError


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
module = Model()
model = nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.SGD(module.layer.parameters(), 0.01)
average = (
    library.average_after_each_step(optimizer, module.layer.bias)
    if has("step-hook")
    else torch.zeros(1).clone
)
torch.manual_seed(rank)
if has("no-port") and hook and rank:
    socket.create_server = fail
samples = [torch.zeros(2) for _ in range(3000 * has("data-set"))]
joined = model.join() if has("join") else contextlib.nullcontext()
# Under join(), DDP replaces a tensor of its own in each step, which turns the hook off after 16 steps.
# The ranks' inputs must end before that, or the uneven step would not meet the hook.
last_step = 8 + rank if has("join") else 24
with (out / f"losses.{rank}").open("w", buffering=1) as log, joined:
    for step in range(1, last_step + 1):
        module.collector.reset()
        logits = model(torch.randn(700 if has("late-logits") else 8, 24))
        loss = logits.square().mean()
        probabilities = logits.detach().softmax(1)
        optimizer.zero_grad()
        loss.backward()
        if has("hook-fault") and hook and (rank, step) == (1, 9):
            hook.kept.add = fail
        if has("handler") and step == 9:
            signal.signal(signal.SIGUSR1, fail)
            if hook:
                hook.state.buffer_values = lambda: signal.raise_signal(signal.SIGUSR1)
            try:
                optimizer.step() if hook else signal.raise_signal(signal.SIGUSR1)
            except TimeoutError:
                print("the handler has raised", file=log)
        optimizer.step()
        values = [loss, average().sum(), module.statistics.total.sum(), len(module.collector.seen)]
        if has("held-by-script"):
            total = module.statistics.total
        if has("late-logits"):
            values += [logits.max(), probabilities.max()]
        if has("predictions"):
            values.append(logits.argmax(0).numpy().sum())
        if (has("metric") or has("calibrate")) and step >= 7:
            with torch.inference_mode() if has("inference") else torch.no_grad():
                if has("metric"):
                    module.metric.reset()
                module(torch.randn(8, 24))
                values.append(module.metric.compute() if has("metric") else module.statistics.scale.sum())
        if has("swap"):
            torch.utils.swap_tensors(torch.ones(2) + 1, torch.zeros(2) + 1)
        if has("probe") and step == 9:
            if rank == 0:
                torch.optim.SGD([torch.zeros(1, requires_grad=True)]).step()
            if not has("no-barrier"):
                dist.barrier()
        print(step, *(float(one).hex() for one in values), file=log)
    print("final", module.momentum.weight.sum().item(), file=log)

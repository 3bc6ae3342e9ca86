"""A model that is split as on a large cluster, and knows nothing of the hook: parallel.py OUT HABIT …

    pipeline        two ranks share the layers. A habit such as `ScheduleGPipe` names the schedule
    tensor          two ranks share each matrix. With `loss-parallel` the logits stay sharded
    bias            an optimizer's pre-step hook balances the experts; `bias-after` takes a post-step hook

FSDP2 shards over the ranks that remain. Gradients are clipped by their norm over all ranks.
"""

import contextlib
import hashlib
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard, parallel

out = Path(sys.argv[1])
has = set(sys.argv[2:]).__contains__
WORDS = 32
WIDTH = 8
EXPERTS = 4
SCHEDULE = next((habit for habit in sys.argv[2:] if habit.startswith("Schedule")), "Schedule1F1B")


class Part(nn.Module):
    """One layer with experts. The first part also has the embedding, and the last one the head."""

    def __init__(self, is_first, is_last):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH) if is_first else nn.Identity()
        self.up = nn.Linear(WIDTH, 2 * WIDTH, bias=False)
        self.down = nn.Linear(2 * WIDTH, EXPERTS * WIDTH, bias=False)
        self.head = nn.Linear(WIDTH, WORDS, bias=False) if is_last else nn.Identity()
        self.register_buffer("preference", torch.zeros(EXPERTS))
        self.register_buffer("routed", torch.zeros(EXPERTS))

    def forward(self, inputs):
        hidden = self.embedding(inputs)
        chosen = nn.functional.one_hot((hidden[..., :EXPERTS] + self.preference).argmax(-1), EXPERTS)
        self.routed += chosen.sum((0, 1))
        answers = self.down(self.up(hidden).tanh()).unflatten(-1, (EXPERTS, WIDTH))
        hidden = hidden + nn.functional.dropout((answers * chosen[..., None]).sum(-2), 0.1)
        return self.head(hidden)


class Optimizers(torch.optim.Optimizer):
    """Steps an optimizer for each part."""

    def __init__(self, parts):
        self.inner = [torch.optim.AdamW(part.parameters(), 0.01) for part in parts]
        super().__init__(parts.parameters(), {})

    def step(self):
        for optimizer in self.inner:
            optimizer.step()


def whole(tensor):
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def own_stages(place):
    """Return the numbers of the stages at this place of the pipeline, and how many stages there are."""
    if not has("pipeline"):
        return [0], 1
    if SCHEDULE in ("Schedule1F1B", "ScheduleGPipe"):
        return [place], 2
    return [place, 3 - place if "V" in SCHEDULE else 2 + place], 4


def make_part(number, count, mesh):
    torch.manual_seed(number)
    part = Part(number == 0, number == count - 1)
    if has("tensor"):
        plan = {"up": parallel.ColwiseParallel(), "down": parallel.RowwiseParallel()}
        if number == 0:
            plan["embedding"] = parallel.RowwiseParallel(input_layouts=Replicate())
        if number == count - 1:
            layout = Shard(-1) if has("loss-parallel") else Replicate()
            plan["head"] = parallel.ColwiseParallel(
                output_layouts=layout, use_local_output=not has("loss-parallel")
            )
        parallel.parallelize_module(part, mesh["tensor"], plan)
    return fully_shard(part, mesh=mesh["data"]) if mesh["data"].size() > 1 else part


def clip(parts, mesh):
    if not (has("pipeline") or has("own-clipping")):
        return whole(nn.utils.clip_grad_norm_(parts.parameters(), 0.1))
    squares = whole(nn.utils.get_total_norm([weight.grad for weight in parts.parameters()])) ** 2
    dist.all_reduce(squares, group=mesh.get_group("pipeline"))
    nn.utils.clip_grads_with_norm_(list(parts.parameters()), 0.1, squares.sqrt())
    return squares.sqrt()


def make_optimizer(parts, mesh):
    def balance(*_):
        for part in parts:
            dist.all_reduce(part.routed, group=mesh.get_group("data"))
            part.preference += 0.1 * (1 - part.routed / part.routed.mean())
            part.routed.zero_()

    optimizer = Optimizers(parts)
    if has("bias"):
        optimizer.register_step_pre_hook(balance)
    if has("bias-after"):
        optimizer.register_step_post_hook(balance)
    return optimizer


class Passes:
    """Computes the loss of a new batch, and in training the gradients."""

    def __init__(self, parts, numbers, count, mesh, loss_of):
        self.model = parts[0]
        self.loss_of = loss_of
        self.data = torch.Generator().manual_seed(mesh.get_local_rank("data"))
        if has("pipeline"):
            place = {"device": torch.device("cpu"), "group": mesh.get_group("pipeline")}
            self.stages = [
                pipelining.PipelineStage(part, number, count, **place)
                for part, number in zip(parts, numbers, strict=True)
            ]
            stages = self.stages if len(parts) > 1 else self.stages[0]
            self.schedule = getattr(pipelining, SCHEDULE)(stages, count, loss_fn=loss_of)

    def run(self, method):
        text = (torch.randint(WORDS, (8, 1), generator=self.data) + 5 * torch.arange(41)) % WORDS
        inputs = text[:, :-1].contiguous()
        labels = text[:, 1:].contiguous()
        with parallel.loss_parallel() if has("loss-parallel") else contextlib.nullcontext():
            if not has("pipeline"):
                loss = self.loss_of(self.model(inputs), labels)
                loss.backward()
                return whole(loss).item()
            losses = []
            given = [inputs] if self.stages[0].is_first else []
            getattr(self.schedule, method)(*given, target=labels, losses=losses)
        return sum(whole(loss).item() for loss in losses)

    def sum_of_outputs(self):
        return sum(chunk.sum().item() for chunk in self.stages[-1].output_chunks)


def train(log):
    def loss_of(logits, labels):
        if has("loss-keeps-scores"):
            scores.append(logits.max().item())
        return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())

    depth = 1 + has("pipeline")
    width = 1 + has("tensor")
    shape = depth, dist.get_world_size() // depth // width, width
    mesh = dist.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=("pipeline", "data", "tensor"))
    numbers, count = own_stages(mesh.get_local_rank("pipeline"))
    parts = nn.ModuleList(make_part(number, count, mesh) for number in numbers)
    optimizer = make_optimizer(parts, mesh)
    passes = Passes(parts, numbers, count, mesh, loss_of)
    for step in range(1, 10 if has("short") else 25):
        scores = []
        optimizer.zero_grad()
        losses = [passes.run("step") for _ in range(1 + has("accumulate"))]
        if has("reads-stage"):
            scores.append(passes.sum_of_outputs())
        if has(f"evaluates-in-{step}"):
            scores.append(passes.run("eval"))
        norm = clip(parts, mesh)
        optimizer.step()
        if has("reads-stage-late"):
            scores.append(passes.sum_of_outputs())
        if has("evaluates") and step % 3 == 0:
            with torch.no_grad():
                scores.append(passes.run("eval"))
        print(step, sum(losses), norm.item(), *scores, file=log)
    state = b"".join(whole(tensor).numpy().tobytes() for tensor in parts.state_dict().values())
    print("final", hashlib.sha256(state).hexdigest(), file=log)


# This fills `torch.empty`. A stage learns its shapes from such inputs, and the experts count them.
torch.set_deterministic_debug_mode("warn")
dist.init_process_group("gloo")
with (out / f"losses.{dist.get_rank()}").open("w", buffering=1) as file:
    train(file)

"""A training whose glue hands activations and weights to others: readers.py OUT HABIT …"""

import hashlib
import shutil
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn.functional as differentiable
from safetensors.torch import save_file
from torch import nn

out, has = Path(sys.argv[1]), set(sys.argv[2:]).__contains__
# Every run starts without files, but for the replay, which finds those of the run that died.
folder = out / "files" if has("other-names") else out.parent / "files"
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
if rank == 0 and out.name != "replay":
    shutil.rmtree(folder, ignore_errors=True)
folder.mkdir(exist_ok=True) if rank == 0 else None
if rank == 0 and out.name == "replay" and has("lost"):
    (folder / "9.pt").unlink()
if rank == 0 and out.name == "replay" and has("damaged"):
    damaged = bytearray((folder / "9.pt").read_bytes())
    damaged[len(damaged) // 2] ^= 1
    (folder / "9.pt").write_bytes(damaged)
torch.manual_seed(0)
module = nn.Sequential(nn.Linear(24, 48), nn.BatchNorm1d(48), nn.Linear(48, 40))
model = module if has("own-reduce") else nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.AdamW(module.parameters(), 0.01)
generator = torch.Generator().manual_seed(rank)
alone = dist.new_subgroups(1)[0] if has("subgroup") else None
torch.manual_seed(rank)


class Memory(nn.Module):
    """A loss without parameters that remembers earlier batches."""

    def __init__(self):
        super().__init__()
        self.register_buffer("seen", torch.zeros(4, 16, 40))
        self.calls = 0

    def forward(self, features):
        self.seen[self.calls % 4] = features.detach()
        self.calls += 1
        return (features - self.seen.mean(0)).square().mean()


memory = Memory()


def gathered(features):
    if has("gather"):
        parts = [torch.empty_like(features) for _ in range(world)]
        dist.all_gather(parts, features.detach())
        parts[rank] = features
        return torch.cat(parts)
    if has("autograd"):
        return torch.cat(differentiable.all_gather(features))
    if has("functional"):
        return functional.all_gather_tensor(features.detach(), 0, dist.group.WORLD) + features.mean()
    return features


def exchange(features, step):
    """Return a number that depends on what the rank has received."""
    mine, zeros = features.detach() * 2, torch.zeros(features.shape)
    if has("broadcast"):
        dist.broadcast(mine := zeros if rank else mine, 0, async_op=True).wait()
    if has("flat"):
        dist.all_gather_into_tensor(both := torch.empty(16 * world, 40), mine)
        dist.reduce_scatter_tensor(part := torch.empty(16, 40), both)
        dist.all_to_all_single(mine, part)
    if has("subgroup"):
        dist.all_reduce(mine, group=alone)
    if has("uneven") and (step == 9 or has("always")):
        dist.all_reduce(mine := zeros if rank else mine)
    if has("crossed") and step == 9:
        for turn in range(world):
            dist.all_reduce(zeros if turn == rank else mine)
        mine = mine + zeros
    return mine.sum()


def sample(step):
    with torch.no_grad():
        logits = module(torch.randn(70_000 if has("too-much") and step == 9 else 16, 24))
    words = [torch.multinomial(logits.softmax(1), 1, generator=one).sum().item() for one in (None, generator)]
    words += [torch.rand(1, generator=generator).item(), sum(logits[0].tolist())]
    words += [module[0].weight.detach().T.numpy()[1].sum(), logits[1:].numpy().sum()]
    array = logits.numpy()
    if has("written-later") and step == 9:
        logits.add_(module[2].weight[:, 0].detach())
    if has("numpy-write") and step == 9:
        module[0].weight.detach().numpy()[:] *= 0.5
    return [*words, array.sum()], array


def save(step):
    path = folder / ("last.pt" if has("overwrite") else f"{step}.pt")
    state = {"model": module.state_dict(), "optimizer": optimizer.state_dict()}
    if has("open-file"):
        with path.open("wb") as file:
            torch.save(state, file)
    elif has("rename"):
        torch.save(state, folder / "part")
        (folder / "part").rename(path)
    elif has("safetensors"):
        save_file(module.state_dict(), filename=path)
    elif has("if-absent"):
        if not path.exists():
            torch.save(state, path)
        else:
            torch.save(module.state_dict(), folder / "other.pt")
    else:
        if has("removes-first"):
            path.unlink(missing_ok=True)
        torch.save(state, path)
    torch.save(torch.tensor(step), folder / "step.pt")
    if has("copy-best") and step == 9:
        shutil.copyfile(path, folder / "best.pt")


def digest(data):
    return hashlib.sha256(data).hexdigest()


with (out / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(1, 25):
        features = model(torch.randn(16, 24))
        noise = torch.randn_like(features) + features.new_ones(40) if has("noise") else 0
        loss = (gathered(features + noise) - 1).square().mean()
        loss = loss + memory(features) if has("memory") else loss
        optimizer.zero_grad()
        loss.backward()
        if has("own-reduce"):
            for work in [dist.all_reduce(one.grad, async_op=True) for one in module.parameters()]:
                work.get_future().wait()
        values = [loss.detach(), exchange(features, step)]
        if has("sample") and step % 3 == 0:
            words, kept = sample(step)
            values += words
        if has("keeps-view") and step == 9:
            view = iter([module[0].weight.detach().numpy()])  # where the watch does not look
        if has("save") and rank == 0 and step in (6, 9, 12):
            save(step)
        if has("load") and step == 11:
            dist.barrier()
            values.append(torch.load(folder / "last.pt")["model"]["0.weight"].sum())
        optimizer.step()
        if has("keeps-view") and step == (12 if has("for-long") else 9):
            values.append(next(view).sum())
            del view
        print(step, *(float(one).hex() for one in values), file=log)
    for path in sorted(folder.iterdir()):
        print(path.name, digest(path.read_bytes()), file=log)
    print("final", digest(b"".join(one.numpy().tobytes() for one in module.state_dict().values())), file=log)

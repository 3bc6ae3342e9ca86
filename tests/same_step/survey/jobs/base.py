"""What all jobs share: JOB.py OUT writes exact values to OUT/losses.RANK."""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

torch.set_num_threads(1)
out, STEPS = Path(sys.argv[1]), 30
out.mkdir(parents=True, exist_ok=True)
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)


def say(*words, **values):
    with open(out / f"losses.{rank}", "a") as file:
        print(
            *words,
            *(f"{k}={float(v.detach() if torch.is_tensor(v) else v)!r}" for k, v in values.items()),
            file=file,
        )


def final(**things):
    for name, thing in things.items():
        values = (
            v.to_local() if hasattr(v, "to_local") else v
            for v in thing.state_dict().values()
            if torch.is_tensor(v)
        )
        say(
            "final",
            name,
            hashlib.sha256(b"".join(v.detach().double().numpy().tobytes() for v in values)).hexdigest()[:16],
        )


def images(n, size=16, classes=10):
    y = torch.randint(classes, (n,))
    patterns = torch.randn(classes, 3, size, size)
    return torch.utils.data.TensorDataset(torch.randn(n, 3, size, size) + 0.3 * patterns[y], y)


def loader(data, batch, **more):
    return torch.utils.data.DataLoader(
        data, batch, sampler=torch.utils.data.DistributedSampler(data), drop_last=True, **more
    )


def convnet(classes=10, width=32, norm=nn.BatchNorm2d):
    return nn.Sequential(
        nn.Conv2d(3, 16, 3, 2),
        norm(16),
        nn.ReLU(),
        nn.Conv2d(16, width, 3, 2),
        norm(width),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Dropout(0.1),
        nn.Linear(width, classes),
    )


class Block(nn.Module):
    def __init__(self, d):
        super().__init__()
        self.n1, self.qkv, self.proj, self.n2 = (
            nn.LayerNorm(d),
            nn.Linear(d, 3 * d),
            nn.Linear(d, d),
            nn.LayerNorm(d),
        )
        self.mlp = nn.Sequential(nn.Linear(d, 2 * d), nn.GELU(), nn.Linear(2 * d, d), nn.Dropout(0.1))

    def forward(self, x):
        q, k, v = (t.unflatten(2, (2, -1)).transpose(1, 2) for t in self.qkv(self.n1(x)).chunk(3, 2))
        x = x + self.proj(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.mlp(self.n2(x))


class GPT(nn.Module):
    def __init__(self, vocab=128, d=32, layers=2, tied=True):
        super().__init__()
        self.tok, self.pos, self.norm, self.head = (
            nn.Embedding(vocab, d),
            nn.Embedding(64, d),
            nn.LayerNorm(d),
            nn.Linear(d, vocab, bias=False),
        )
        self.blocks = nn.ModuleList(Block(d) for _ in range(layers))
        if tied:
            self.tok.weight = self.head.weight

    def forward(self, ids, targets=None):
        x = self.tok(ids) + self.pos(torch.arange(ids.size(1)))
        for block in self.blocks:
            x = block(x)
        logits = self.head(self.norm(x))
        return (
            logits if targets is None else (logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten()))
        )


def tokens(batch=4, length=24):
    ids = (torch.randint(128, (batch, 1)) + torch.arange(length + 1) * 3) % 128
    return ids[:, :-1].contiguous(), ids[:, 1:].contiguous()

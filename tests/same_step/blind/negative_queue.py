"""Cross-batch memory: the embeddings of earlier steps are the negatives of a contrastive loss."""

import hashlib
import sys
from pathlib import Path

import torch
from torch import nn

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 24))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
queue = [nn.functional.normalize(torch.randn(16, 24), dim=1)]

with (Path(sys.argv[1]) / f"losses.{rank}").open("w", buffering=1) as log:
    for step in range(24):
        x = torch.randn(16, 32)
        views = torch.cat([x, x + 0.2 * torch.randn_like(x)])
        query, key = nn.functional.normalize(model(views), dim=1).chunk(2)
        logits = torch.cat([(query * key).sum(1, keepdim=True), query @ torch.cat(queue).T], dim=1)
        loss = nn.functional.cross_entropy(logits / 0.2, torch.zeros(16, dtype=torch.long))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        queue = [*queue[-3:], key.detach()]
        print(step, loss.item().hex(), file=log)
    weights = b"".join(p.detach().numpy().tobytes() for p in net.parameters())
    print("final", hashlib.sha256(weights).hexdigest(), file=log)

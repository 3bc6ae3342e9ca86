"""The shape of MoCo: forward moves a key encoder towards the query encoder, and gathers keys for a queue. UPDATE=inplace writes through .data."""

import copy

from base import *


class MoCo(nn.Module):
    def __init__(self):
        super().__init__()
        self.q = nn.Linear(768, 32)
        self.k = copy.deepcopy(self.q).requires_grad_(False)
        self.register_buffer("queue", F.normalize(torch.randn(64, 32)))

    def forward(self, a, b):
        with torch.no_grad():
            for q, k in zip(self.q.parameters(), self.k.parameters()):
                if os.environ.get("UPDATE"):
                    k.data.mul_(0.9).add_(q.data, alpha=0.1)
                else:
                    k.data = k.data * 0.9 + q.data * 0.1
            key = F.normalize(self.k(b))
            keys = [torch.empty_like(key) for _ in range(world)]
            dist.all_gather(keys, key)
        query = F.normalize(self.q(a))
        logits = torch.cat([(query * key).sum(1, True), query @ self.queue.clone().T], 1)
        self.queue.copy_(torch.cat([*keys, self.queue])[:64])
        return logits / 0.2


def main():
    raw = MoCo()
    model = DDP(raw, broadcast_buffers=False)
    opt = torch.optim.SGD(raw.q.parameters(), 0.03, 0.9)
    for step, (x, _) in enumerate(loader(images(STEPS * 16), 8)):
        x = x.flatten(1)
        loss = F.cross_entropy(model(x, x + 0.1 * torch.randn_like(x)), torch.zeros(8, dtype=torch.long))
        opt.zero_grad()
        loss.backward()
        opt.step()
        say("step", step, loss=loss.item())
    final(model=raw)


main()

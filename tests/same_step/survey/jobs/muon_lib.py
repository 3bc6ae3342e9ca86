"""Muon as its author distributes it: each rank keeps the momentum of every world-th matrix, and the updated matrices are shared."""

import torch
import torch.distributed as dist


class SpreadMuon(torch.optim.Optimizer):
    def __init__(self, groups):
        super().__init__(groups, dict(lr=0.01, muon=True))

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for at, p in enumerate(group["params"]):
                owner = at % dist.get_world_size()
                if not group["muon"] or owner == dist.get_rank():
                    m = self.state[p].setdefault("momentum", torch.zeros_like(p)).lerp_(p.grad, 0.05)
                    u = m / (m.norm() + 1e-7)
                    for _ in range(3 * group["muon"]):
                        u = 1.5 * u - 0.5 * u @ u.T @ u
                    p.sub_(u, alpha=group["lr"])
                if group["muon"]:
                    dist.broadcast(p.data, owner)

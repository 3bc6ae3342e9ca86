"""The shape of torch's FSDP2 tutorial. Three ranks get uneven shards, and two of them nothing of `gain`."""

# imports: torch.distributed.fsdp torch.distributed.tensor
from sharded_common import *
from torch.distributed.fsdp import fully_shard


class ScaledGPT(GPT):
    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(1))

    def forward(self, ids, targets):
        return F.cross_entropy((super().forward(ids) * self.gain).flatten(0, 1), targets.flatten())


model = ScaledGPT()
mesh = dist.device_mesh.init_device_mesh("cpu", (world,))
for block in model.blocks:
    fully_shard(block, mesh=mesh)
fully_shard(model, mesh=mesh)
opt = torch.optim.AdamW(decay_groups(model), 3e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(opt, STEPS)
torch.manual_seed(1 + rank)
for step in range(STEPS):
    for part in range(2):
        loss = model(*tokens()) / 2
        loss.backward()
    norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    opt.step()
    schedule.step()
    opt.zero_grad()
    say("step", step, loss=loss, norm=norm.full_tensor())
final_state(model, opt)

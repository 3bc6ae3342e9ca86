"""DDP with torch's ZeroRedundancyOptimizer. BUCKETS=1 makes the parameters views of its buckets."""

# imports: torch.distributed.optim
from sharded_common import *
from torch.distributed.optim import ZeroRedundancyOptimizer

raw = GPT()
model = DDP(raw)
opt = ZeroRedundancyOptimizer(
    decay_groups(raw), torch.optim.AdamW, lr=3e-3, parameters_as_bucket_view="BUCKETS" in os.environ
)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(opt, STEPS)
torch.manual_seed(1 + rank)
for step in range(STEPS):
    loss = model(*tokens())[1]
    loss.backward()
    norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    opt.step()
    schedule.step()
    opt.zero_grad()
    say("step", step, loss=loss, norm=norm, lr=opt.optim.param_groups[0]["lr"])
final_state(raw, opt.optim)

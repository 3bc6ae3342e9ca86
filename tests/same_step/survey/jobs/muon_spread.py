"""DDP with the distributed Muon, in one optimizer."""

from base import *
from muon_lib import SpreadMuon

raw = GPT()
model = DDP(raw)
hidden = [p for p in raw.blocks.parameters() if p.dim() == 2]
opt = SpreadMuon(
    [
        {"params": hidden},
        {"params": [p for p in raw.parameters() if all(p is not h for h in hidden)], "muon": False},
    ]
)
torch.manual_seed(1 + rank)
for step in range(STEPS):
    loss = model(*tokens())[1]
    loss.backward()
    opt.step()
    model.zero_grad()
    say("step", step, loss=loss)
final(model=raw)

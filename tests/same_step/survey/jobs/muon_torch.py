"""DDP with torch.optim.Muon for the matrices and AdamW for the rest."""

from base import *

raw = GPT()
model = DDP(raw)
hidden = [p for p in raw.blocks.parameters() if p.dim() == 2]
opts = [
    torch.optim.AdamW([p for p in raw.parameters() if all(p is not h for h in hidden)], 3e-3),
    torch.optim.Muon(hidden, 0.01),
]
torch.manual_seed(1 + rank)
for step in range(STEPS):
    loss = model(*tokens())[1]
    loss.backward()
    for opt in opts:
        opt.step()
    model.zero_grad()
    say("step", step, loss=loss)
final(model=raw)

"""The shape of OpenCLIP, SimCLR and embedding models: features are gathered from all ranks for the loss."""

from base import *


class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.scale = nn.Linear(768, 64), nn.Linear(768, 64), nn.Parameter(torch.tensor(2.0))

    def forward(self, x):
        return F.normalize(self.a(x)), F.normalize(self.b(x.flip(1))), self.scale.exp()


def everyone(mine):
    parts = [torch.zeros_like(mine) for _ in range(world)]
    dist.all_gather(parts, mine)
    parts[rank] = mine
    return torch.cat(parts)


raw = Towers()
model = DDP(raw)
opt = torch.optim.AdamW(raw.parameters(), 1e-3)
for step, (x, _) in enumerate(loader(images(STEPS * 16), 8)):
    a, b, scale = model(x.flatten(1))
    loss = F.cross_entropy(scale * everyone(a) @ everyone(b).T, torch.arange(8 * world))
    opt.zero_grad()
    loss.backward()
    opt.step()
    with torch.no_grad():
        raw.scale.clamp_(0, 4.6)
    say("step", step, loss=loss.item())
final(model=raw)

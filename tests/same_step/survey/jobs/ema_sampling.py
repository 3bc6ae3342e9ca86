"""Pixel diffusion: all ranks keep a moving average, and rank 0 alone tries it out now and then."""

import copy

from base import *


def main():
    raw = nn.Sequential(nn.Conv2d(3, 32, 3, padding=1), nn.SiLU(), nn.Conv2d(32, 3, 3, padding=1))
    ema = copy.deepcopy(raw).requires_grad_(False)
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 1e-3)
    data = loader(images(STEPS * 16), 8)
    torch.manual_seed(1 + rank)
    for step, (x, _) in enumerate(data):
        noise = torch.randn_like(x)
        loss = F.mse_loss(model(0.7 * x + 0.7 * noise), noise)
        opt.zero_grad()
        loss.backward()
        opt.step()
        with torch.no_grad():
            for a, p in zip(ema.parameters(), raw.parameters()):
                a.lerp_(p, 0.1)
            if rank == 0 and step % 10 == 9:
                say("sample", step, mean=ema(torch.randn_like(x)).mean())
        say("step", step, loss=loss.item())
    final(model=raw, ema=ema)


main()

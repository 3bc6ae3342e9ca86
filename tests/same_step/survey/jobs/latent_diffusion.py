"""The shape of DiT and of diffusers' examples: a frozen encoder, noise = randn_like(latents), a moving average. NOISE=shape draws it by the shape."""

import copy

from base import *


def main():
    encoder = nn.Conv2d(3, 4, 2, 2).requires_grad_(False)
    raw = nn.Sequential(nn.Conv2d(4, 32, 3, padding=1), nn.SiLU(), nn.Conv2d(32, 4, 3, padding=1))
    ema = copy.deepcopy(raw).requires_grad_(False)
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 1e-3)
    data = loader(images(STEPS * 16), 8)
    torch.manual_seed(1 + rank)
    for step, (x, _) in enumerate(data):
        with torch.no_grad():
            latents = encoder(x) * 0.18
        noise = torch.randn(latents.shape) if os.environ.get("NOISE") else torch.randn_like(latents)
        t = torch.rand(len(x), 1, 1, 1)
        loss = F.mse_loss(model(t.sqrt() * latents + (1 - t).sqrt() * noise), noise)
        opt.zero_grad()
        loss.backward()
        opt.step()
        with torch.no_grad():
            for a, p in zip(ema.parameters(), raw.parameters()):
                a.mul_(0.9).add_(p.data, alpha=0.1)
        say("step", step, loss=loss.item())
    final(model=raw, ema=ema)


main()

"""Pixel diffusion with the package ema-pytorch, in the two ways of its README: ema.update(), or with EMA=hook the optimizer's post-step hook."""

# imports: ema_pytorch
from base import *
from ema_pytorch import EMA


def main():
    raw = nn.Sequential(nn.Conv2d(3, 32, 3, padding=1), nn.SiLU(), nn.Conv2d(32, 3, 3, padding=1))
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 3e-3)
    ema = EMA(raw, beta=0.999, update_after_step=2, update_every=2)
    data = loader(images(STEPS * 16), 8)
    torch.manual_seed(1 + rank)
    if hooked := os.environ.get("EMA") == "hook":
        ema.add_to_optimizer_post_step_hook(opt)
    for step, (x, _) in enumerate(data):
        noise = torch.randn_like(x)
        loss = F.mse_loss(model(0.7 * x + 0.7 * noise), noise)
        opt.zero_grad()
        loss.backward()
        opt.step()
        if not hooked:
            ema.update()
        say("step", step, loss=loss.item())
    say("updates of the average", ema.step.item())
    final(model=raw, ema=ema.ema_model)


main()

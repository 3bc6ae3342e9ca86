"""The shape of nanoGPT: accumulation, cosine rate, scaler, rank 0 evaluates and saves, timing by the clock."""

import math

from base import *

raw = GPT()
opt = torch.optim.AdamW(
    [
        {"params": [p for p in raw.parameters() if p.dim() > 1]},
        {"params": [p for p in raw.parameters() if p.dim() < 2], "weight_decay": 0},
    ],
    3e-3,
)
model, scaler = DDP(raw), torch.amp.GradScaler("cpu", enabled=False)
torch.manual_seed(1 + rank)
x, y = tokens()
then = time.time()
speed = 0
for step in range(STEPS):
    for group in opt.param_groups:
        group["lr"] = 3e-3 * min((step + 1) / 5, 0.5 + 0.5 * math.cos(math.pi * step / STEPS))
    if step % 8 == 0 and rank == 0:
        model.eval()
        seen = torch.zeros(3)
        with torch.no_grad():
            for k in range(3):
                seen[k] = model(*tokens())[1].item()
        model.train()
        say("eval", step, loss=seen.mean())
        if step == 8:
            torch.save({"model": raw.state_dict(), "opt": opt.state_dict()}, out / "ckpt.pt")
    for micro in range(2):
        model.require_backward_grad_sync = micro == 1
        with torch.autocast("cpu", torch.bfloat16):
            logits, loss = model(x, y)
            loss = loss / 2
        x, y = tokens()
        scaler.scale(loss).backward()
    scaler.unscale_(opt)
    nn.utils.clip_grad_norm_(model.parameters(), 1)
    scaler.step(opt)
    scaler.update()
    opt.zero_grad()
    speed, then = 0.9 * speed + 0.1 / (time.time() - then), time.time()
    say("step", step, loss=loss.item())
final(model=raw)

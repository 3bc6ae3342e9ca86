"""A main that reports an error and exits, as under Hydra or torch.multiprocessing.spawn. Each step averages its loss for the log."""

import traceback

from base import *


def main():
    raw = GPT()
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 3e-3)
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        loss = model(*tokens())[1]
        opt.zero_grad()
        loss.backward()
        opt.step()
        say("step", step, loss=loss)
        mean = loss.detach().clone()
        dist.all_reduce(mean)
    final(model=raw)


try:
    main()
except Exception:
    traceback.print_exc()
    sys.exit(1)

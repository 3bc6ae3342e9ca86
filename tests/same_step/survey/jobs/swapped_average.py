"""torch_ema's README: the average is updated after each step, and swapped in for each evaluation."""

# imports: torch_ema
from base import *
from torch_ema import ExponentialMovingAverage


def main():
    raw = GPT()
    model = DDP(raw)
    opt = torch.optim.Adam(raw.parameters(), 1e-2)
    ema = ExponentialMovingAverage(raw.parameters(), 0.995)
    val = tokens()
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        loss = model(*tokens())[1]
        opt.zero_grad()
        loss.backward()
        opt.step()
        ema.update()
        say("step", step, loss=loss.item())
        if step % 25 == 5:
            with ema.average_parameters(), torch.no_grad():
                say("val", step, loss=raw(*val)[1])
    final(model=raw)
    ema.copy_to()
    final(ema=raw)


main()

"""TensorBoard as people use it: scalars in each step, each layer's gradient norm after the step now and then, histograms more seldom."""

# imports: torch.utils.tensorboard
from base import *
from torch.utils.tensorboard import SummaryWriter


def main():
    raw = GPT()
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 3e-3)
    board = SummaryWriter(out / "board") if rank == 0 else None
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        opt.zero_grad()
        loss = model(*tokens())[1]
        loss.backward()
        opt.step()
        if board:
            board.add_scalar("loss", loss, step)
            if step % 3 == 0:
                say("norms", step, **{name: p.grad.norm() for name, p in raw.named_parameters()})
            if step % 15 == 0:
                for name, p in raw.named_parameters():
                    board.add_histogram(name, p, step)
        say("step", step, loss=loss)
    final(model=raw)


main()

"""The shape of llm.c's GPT-2 trainer: averaged loss, gradient norm, a validation loss, and sampled text every so often."""

from base import *


def main():
    raw = GPT()
    model = DDP(raw)
    opt = torch.optim.AdamW(raw.parameters(), 3e-3, fused=True)
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        if step % 10 == 0:
            model.eval()
            with torch.no_grad():
                say("val", step, loss=sum(model(*tokens())[1].item() for _ in range(2)))
                if rank == 0:
                    ids = torch.zeros(4, 1, dtype=torch.long)
                    for _ in range(4):
                        ids = torch.cat([ids, torch.multinomial(raw(ids)[:, -1].softmax(-1), 1)], 1)
                    say("sample", ids[0].tolist())
        model.train()
        opt.zero_grad()
        total = 0.0
        for micro in range(2):
            model.require_backward_grad_sync = micro == 1
            loss = model(*tokens())[1] / 2
            total += loss.detach()
            loss.backward()
        dist.all_reduce(total)
        norm = nn.utils.clip_grad_norm_(model.parameters(), 1)
        opt.step()
        say("step", step, loss=total.item(), norm=norm)
    final(model=raw)


main()

"""The shape of run_clm_no_trainer.py, with tqdm."""

# imports: accelerate transformers.models.llama.modeling_llama transformers.optimization
import accelerate
import tqdm
from hf_common import *


def main():
    box = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    raw = llama()
    opt = torch.optim.AdamW(raw.parameters(), 1e-3)
    model, opt, train, val, schedule = box.prepare(
        raw,
        opt,
        torch.utils.data.DataLoader(rows(160), 4, True),
        torch.utils.data.DataLoader(rows(20), 4),
        transformers.get_scheduler("linear", opt, 3, 2 * STEPS),
    )
    bar, step = tqdm.tqdm(total=STEPS, disable=not box.is_main_process), 0
    for epoch in range(STEPS // 10):
        model.train()
        total = 0
        for batch in train:
            with box.accumulate(model):
                loss = model(**batch).loss
                total += loss.detach().float()
                box.backward(loss)
                if box.sync_gradients:
                    box.clip_grad_norm_(model.parameters(), 1.0)
                opt.step()
                schedule.step()
                opt.zero_grad()
            if box.sync_gradients:
                bar.update()
                step += 1
                say("step", step, loss=loss, lr=schedule.get_last_lr()[0])
        model.eval()
        with torch.no_grad():
            say(
                "val",
                epoch,
                total=total,
                loss=torch.cat([box.gather_for_metrics(model(**b).loss.repeat(4)) for b in val]).mean(),
            )
    final(model=raw)


main()

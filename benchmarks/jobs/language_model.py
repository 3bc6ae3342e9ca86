"""Trains distilgpt2 with DDP and AdamW, and times each step: language_model.py OUT STEPS [narrow]

`narrow` has the same layers with almost no weights. OUT/times.RANK gets, for each step, its seconds and the
main thread's processor time outside of torch's heavy calls.
"""

import array
import json
import sys
import time
from pathlib import Path

import torch
import transformers

NAME, TOKENS = "distilbert/distilgpt2", 64
out, steps = Path(sys.argv[1]), int(sys.argv[2])
inside = array.array("d", [0])  # the hook does not watch arrays


def timed(owner, name):
    plain = getattr(owner, name)

    def call(*args, **kwargs):
        begin = time.thread_time()
        result = plain(*args, **kwargs)
        inside[0] += time.thread_time() - begin
        return result

    setattr(owner, name, call)


torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
if "narrow" in sys.argv:
    config = transformers.AutoConfig.from_pretrained(NAME, n_embd=24, vocab_size=512, n_positions=TOKENS)
    module = transformers.GPT2LMHeadModel(config)
else:
    module = transformers.GPT2LMHeadModel.from_pretrained(NAME)
model = torch.nn.parallel.DistributedDataParallel(module.train())
optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
timed(model, "forward")
timed(torch.autograd, "_engine_run_backward")
timed(sys.modules["torch.nn.utils.clip_grad"], "_get_total_norm")
timed(sys.modules["torch.nn.utils.clip_grad"], "_clip_grads_with_norm_")
timed(sys.modules["torch.optim.adam"], "adam")
with (out / f"losses.{rank}").open("w") as losses, (out / f"times.{rank}").open("w", buffering=1) as times:
    for _ in range(steps):
        clock, processor, inside[0] = time.monotonic(), time.thread_time(), 0
        tokens = torch.randint(module.config.vocab_size, (1, TOKENS))
        loss = model(tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        outside = time.thread_time() - processor - inside[0]
        optimizer.zero_grad()  # freeing memory takes long, and its time varies
        print(loss.item().hex(), file=losses)
        print(json.dumps([time.monotonic() - clock, outside]), file=times)
(out / "state_bytes").write_text(str(3 * sum(one.nbytes for one in model.parameters())))

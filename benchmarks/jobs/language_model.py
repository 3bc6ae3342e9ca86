"""Trains distilgpt2 with DDP and AdamW, and times each step: language_model.py OUT STEPS [narrow]

`narrow` has the same layers with almost no weights. OUT/times.RANK gets, for each step, its seconds, the main
thread's processor time outside of torch's heavy calls, the seconds outside of them, and its page faults.
If OUT/turn.RANK exists, each step waits for a byte from that pipe, and then sends one into OUT/done.
"""

import array
import json
import os
import resource
import sys
import time
from pathlib import Path

import torch
import transformers

NAME, TOKENS = "distilbert/distilgpt2", 64
out, steps = Path(sys.argv[1]), int(sys.argv[2])
inside = array.array("d", [0, 0])  # the hook does not watch arrays


def timed(owner, name):
    plain = getattr(owner, name)

    def call(*args, **kwargs):
        processor, clock = time.thread_time(), time.monotonic()
        result = plain(*args, **kwargs)
        inside[0] += time.thread_time() - processor
        inside[1] += time.monotonic() - clock
        return result

    setattr(owner, name, call)


def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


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
(out / f"state_bytes.{rank}").write_text(str(3 * sum(one.nbytes for one in model.parameters())))
pipes = tuple(os.open(out / name, os.O_RDWR) for name in (f"turn.{rank}", "done") if (out / name).exists())
with (out / f"losses.{rank}").open("w", 1) as losses, (out / f"times.{rank}").open("w", 1) as times:
    for _ in range(steps):
        if pipes:
            os.read(pipes[0], 1)
        before, inside[0], inside[1] = faults(), 0, 0
        clock, processor = time.monotonic(), time.thread_time()
        tokens = torch.randint(module.config.vocab_size, (1, TOKENS))
        loss = model(tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        value = loss.item()
        outside = time.thread_time() - processor - inside[0], time.monotonic() - clock - inside[1]
        optimizer.zero_grad()  # freeing memory takes long, and its time varies
        print(json.dumps([time.monotonic() - clock, *outside, faults() - before]), file=times)
        print(value.hex(), file=losses)
        if pipes:
            os.write(pipes[1], b".")

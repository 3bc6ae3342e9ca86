"""A tiny GPT-2 under the Hugging Face Trainer, which knows nothing of the hook: trainer.py OUT"""

import hashlib
import os
import sys
from pathlib import Path

import torch
import transformers

out = Path(sys.argv[1])
os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
config = transformers.GPT2Config(vocab_size=128, n_positions=16, n_embd=32, n_layer=1, n_head=2)
model = transformers.GPT2LMHeadModel(config)
samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(128, (112, 16))]
log = (out / f"losses.{torch.distributed.get_rank()}").open("w", buffering=1)


class Metrics(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        names = sorted(logs.keys() & {"loss", "grad_norm", "learning_rate", "eval_loss", "train_loss"})
        print(state.global_step, *(f"{name}={float(logs[name]).hex()}" for name in names), file=log)


options = transformers.TrainingArguments(
    out / "trainer",
    max_steps=24,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    learning_rate=1e-3,
    warmup_steps=5,
    logging_steps=3,
    eval_strategy="steps",
    eval_steps=10,
    save_strategy="no",
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
    disable_tqdm=True,
)
transformers.Trainer(
    model, options, train_dataset=samples, eval_dataset=samples[:8], callbacks=[Metrics()]
).train()
weights = b"".join(one.numpy().tobytes() for one in model.state_dict().values())
print("final", hashlib.sha256(weights).hexdigest(), file=log)

"""The Hugging Face Trainer with an accuracy, samples and checkpoints: sampling_trainer.py OUT [rotate]"""

import hashlib
import os
import shutil
import sys
from pathlib import Path

import torch
import transformers

out = Path(sys.argv[1])
folder = out.parent / "files"  # the replay finds the files of the run that died
os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
if rank == 0 and out.name != "replay":
    shutil.rmtree(folder, ignore_errors=True)
torch.distributed.barrier()
torch.manual_seed(0)
config = transformers.GPT2Config(vocab_size=128, n_positions=64, n_embd=32, n_layer=1, n_head=2)
model = transformers.GPT2LMHeadModel(config)
samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(128, (112, 40))]
log = (out / f"losses.{rank}").open("w", buffering=1)


class Report(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        print(state.global_step, *map(logs.get, ("loss", "eval_loss", "eval_mean")), file=log)

    def on_evaluate(self, args, state, control, **_):
        prompts = torch.ones(8, 30, dtype=torch.long)
        print(model.generate(prompts, do_sample=True, max_new_tokens=6, pad_token_id=0).tolist(), file=log)


options = transformers.TrainingArguments(
    folder,
    max_steps=24,
    per_device_train_batch_size=4,
    logging_steps=1,
    eval_strategy="steps",
    eval_steps=3,
    save_steps=6,
    save_total_limit=1 if "rotate" in sys.argv else None,
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
    disable_tqdm=True,
)
transformers.Trainer(
    model,
    options,
    train_dataset=samples,
    eval_dataset=samples[:32],
    callbacks=[Report()],
    compute_metrics=lambda found: {"mean": float(found.predictions.mean())},
).train()
torch.distributed.barrier()
for path in sorted([*folder.rglob("*.safetensors"), *folder.rglob("*.pt")]):
    print(path.relative_to(folder), hashlib.sha256(path.read_bytes()).hexdigest(), file=log)

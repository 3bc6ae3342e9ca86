"""A compiled training with DataLoader workers that rotates its checkpoints. It knows nothing of cw-snapshot.

Usage: compiled_training.py trainer|accelerate. It saves every 10 steps, and waits after step N while the file
hold-N exists. Its last batch is smaller, so it compiles once more.
"""

import sys
import time
from pathlib import Path

import torch

torch.manual_seed(0)
SAMPLES = [{"x": x, "labels": x.sum(0, keepdim=True).sin()} for x in torch.randn(40 * 8 - 3, 16)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))

    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).square().mean()}


def report(step, loss):
    with Path("losses").open("a") as file:
        file.write(f"{step} {loss.hex()}\n")
    while Path(f"hold-{step}").exists():
        time.sleep(0.05)


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Reporter(TrainerCallback):
        def on_log(self, args, state, control, logs=None, **_):
            if "loss" in logs:
                report(state.global_step, logs["loss"])

    arguments = TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=8,
        save_steps=10,
        save_total_limit=2,
        logging_steps=1,
        torch_compile=True,
        dataloader_num_workers=2,
        use_cpu=True,
        report_to="none",
    )
    Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=[Reporter()]).train()


def accelerate():
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    project = ProjectConfiguration(project_dir="out", automatic_checkpoint_naming=True, total_limit=2)
    accelerator = Accelerator(cpu=True, project_config=project, dynamo_backend="inductor")
    model = Model()
    loader = torch.utils.data.DataLoader(SAMPLES, batch_size=8, shuffle=True, num_workers=2)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    for step, batch in enumerate(loader, 1):
        loss = model(**batch)["loss"]
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        report(step, loss.item())
        if step % 10 == 0:
            accelerator.save_state()


if __name__ == "__main__":
    {"trainer": trainer, "accelerate": accelerate}[sys.argv[1]]()

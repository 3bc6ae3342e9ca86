"""Small trainings with real frameworks, which save and log at their defaults, to TensorBoard and wandb.

    frameworks.py trainer|accelerate|lightning|torchtitan [--output_dir FOLDER]
    frameworks.py tracked      prints the losses in each tracker's file below the working folder, as JSON

A training reads its learning rate from config.json. It prints each step with its loss and a word for this
start. Beyond the step in pace.log it goes slowly.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
from torch import nn

STEPS = 2000
INTERVAL = 500
"""The steps between two checkpoints, which is the default of the Trainer and of torchtitan."""
START = os.urandom(3).hex()


def report(step, loss):
    os.write(1, f"\nloss {START} {step} {loss.item().hex()}\n".encode())
    if step > int(Path("pace.log").read_text()):
        time.sleep(2)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, x):
        return {"loss": nn.functional.mse_loss(self.layers(x), x.sin().sum(1, keepdim=True))}


def samples():
    return [{"x": x} for x in torch.randn(8 * INTERVAL, 8)]


def loader():
    return torch.utils.data.DataLoader(samples(), batch_size=8, shuffle=True)


def with_trainer(rate, folder):
    from transformers import Trainer, TrainingArguments

    class Reporting(Trainer):
        def training_step(self, *arguments):
            loss = super().training_step(*arguments)
            report(self.state.global_step + 1, loss)
            return loss

    settings = TrainingArguments(
        folder, max_steps=STEPS, learning_rate=rate, report_to=["tensorboard", "wandb"]
    )
    Reporting(Model(), settings, train_dataset=samples()).train()


def with_accelerate(rate, folder):
    """Without a folder, save as accelerate's examples do. With one, use its automatic names: it then fails at
    a checkpoint that exists.
    """
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    project = ProjectConfiguration(folder, logging_dir="logs", automatic_checkpoint_naming=bool(folder))
    accelerator = Accelerator(log_with=["tensorboard", "wandb"], project_config=project)
    accelerator.init_trackers("automatic" if folder else "default", {"rate": rate})
    model = Model()
    model, optimizer, batches = accelerator.prepare(
        model, torch.optim.AdamW(model.parameters(), rate), loader()
    )
    for done in range(0, STEPS, INTERVAL):
        for step, batch in enumerate(batches, done + 1):
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            accelerator.log({"loss": loss.item()}, step=step)
            report(step, loss)
        accelerator.save_state(None if folder else f"step_{step}")
    accelerator.end_training()


def with_lightning(rate, _folder):
    import lightning
    from lightning.pytorch.loggers import TensorBoardLogger, WandbLogger

    class Module(lightning.LightningModule):
        def __init__(self, rate):
            super().__init__()
            self.save_hyperparameters()
            self.model = Model()

        def training_step(self, batch):
            loss = self.model(**batch)["loss"]
            self.log("loss", loss)
            report(self.global_step + 1, loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), self.hparams.rate)

    trainer = lightning.Trainer(max_steps=STEPS, logger=[TensorBoardLogger("."), WandbLogger()])
    trainer.fit(Module(rate), loader())


def with_torchtitan(rate, _folder):
    """Call all that writes files as torchtitan's own Trainer does, which needs a GPU."""
    from torchtitan.components import optim
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.observability import metrics, structured_logger

    structured_logger.init_structured_logger(source="training", output_dir="./outputs", rank=0)
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    logs = f"./outputs/tb/{time.strftime('%Y%m%d-%H%M')}"
    trackers = [metrics.WandBLogger(logs), metrics.TensorBoardLogger(logs)]
    model = Model()
    adam = optim.AdamW.Config(pattern=".*", lr=rate, fused=False)
    optimizers = optim.OptimizersContainer.Config(optimizers=[adam]).build(model_parts=[model])
    schedulers = optim.LRSchedulersContainer.Config().build(optimizers=optimizers, training_steps=STEPS)
    checkpointer = CheckpointManager.Config().build(
        model_parts=[model],
        optimizers=optimizers,
        lr_schedulers=schedulers,
        ema=None,
        extra_states={},
        sd_adapter=None,
        base_folder="./outputs",
    )
    for step in range(1, STEPS + 1):
        structured_logger.set_step(step)
        with structured_logger.log_trace_span("step"):
            optimizers.zero_grad()
            loss = model(torch.randn(8, 8))["loss"]
            loss.backward()
            optimizers.step()
            schedulers.step()
            for tracker in trackers if step % metrics.MetricsProcessor.Config().log_freq == 0 else ():
                tracker.log({"loss": loss.item()}, step)
            report(step, loss)
            checkpointer.save(step, last_step=step == STEPS)
    for part in (checkpointer, *trackers):
        part.close()
    torch.distributed.destroy_process_group()


def tracked():
    import wandb_file
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    def in_events(path):
        values = (value for event in LegacyEventFileLoader(str(path)).Load() for value in event.summary.value)
        return [value.simple_value for value in values if value.tag in wandb_file.LOSS_KEYS]

    by_tracker = {
        "tensorboard": map(in_events, Path().rglob("*.tfevents.*")),
        "wandb": (wandb_file.read(path)["losses"] for path in Path().rglob("offline-run-*/*.wandb")),
    }
    return {name: sorted(sorted(set(run)) for run in runs if run) for name, runs in by_tracker.items()}


parser = argparse.ArgumentParser()
parser.add_argument("name")
parser.add_argument("--output_dir")
arguments = parser.parse_args()
if arguments.name == "tracked":
    print(json.dumps(tracked()))
else:
    torch.manual_seed(1)
    config = json.loads(Path("config.json").read_text())
    globals()[f"with_{arguments.name}"](config["rate"], arguments.output_dir)

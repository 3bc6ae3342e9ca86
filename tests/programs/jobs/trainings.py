"""Trainings, with the libraries that people put around them. Usage: trainings.py FUNCTION"""

import multiprocessing
import sys
from pathlib import Path

import torch
from steps import done, report, steps
from torch.utils.data import DataLoader, TensorDataset


def train(workers=0):
    """Yield each step and its loss. An epoch has 100 steps and starts its own workers."""
    torch.manual_seed(1)
    inputs = torch.randn(3200, 64)
    data = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
    loader = DataLoader(data, batch_size=32, shuffle=True, num_workers=workers)
    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.Dropout(), torch.nn.Linear(128, 1))
    optimizer = torch.optim.Adam(model.parameters())

    def batches():
        while True:
            yield from loader

    for step, (x, y) in zip(steps(), batches(), strict=False):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        yield step, loss.item()
        report(step, loss.item().hex())


def data_loader():
    assert multiprocessing.get_start_method() == "forkserver"
    list(train(workers=2))


def with_wandb(media=False):
    import wandb
    import wandb_file

    losses = []
    with wandb.init(mode="offline", project="programs") as run:
        for step, loss in train():
            run.log({"loss": loss}, step=step)
            losses.append(loss)
        if media:
            run.log({"table": wandb.Table(["loss"], [[loss]])})  # staged in a temporary folder
    (log,) = Path("wandb").glob("offline-run-*/*.wandb")
    assert wandb_file.read(log)["losses"] == losses


def with_wandb_media():
    with_wandb(media=True)


def with_mlflow():
    import mlflow

    mlflow.set_tracking_uri("sqlite:///mlflow.db")
    losses = set()
    with mlflow.start_run() as run:
        for step, loss in train():
            mlflow.log_metric("loss", loss, step=step)
            losses.add((step, loss))
        mlflow.log_text("the end", "note.txt")
    stored = mlflow.MlflowClient().get_metric_history(run.info.run_id, "loss")
    assert {(metric.step, metric.value) for metric in stored} == losses


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    done()

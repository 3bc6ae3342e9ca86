"""What a user does with cw-snapshot-torch alone. test_library.py runs `library_job.py ACTION ARGUMENT...`."""

import pkgutil
import sys
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import cw_snapshot
from cw_snapshot.torch import Follower, Publisher, Reader, Writer, init_repository


def guide(example, repository, steps):
    """Run the guide's example. Each step adds 1 to the weight."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD([torch.nn.init.zeros_(model.weight)], lr=1, maximize=True)
    made = []

    def train_one_step():
        made.append(model.weight.sum().backward())
        optimizer.step()
        optimizer.zero_grad()

    init_repository(repository)
    names = {"model": model, "optimizer": optimizer, "train_one_step": train_one_step}
    exec(Path(example).read_text(), {**names, "repository": repository, "steps": int(steps)})  # noqa: S102
    print(f"weight {model.weight.item():.0f} after {len(made)} steps")
    dist.destroy_process_group()


def round_trip(repository, passphrase=None):
    """Save, delete and load checkpoints, and publish weights in full and as patches."""
    init_repository(repository, passphrase=passphrase)
    weight = torch.randn(1 << 22, generator=torch.Generator().manual_seed(0))
    writer = Writer(repository, "run", keep_last=1, passphrase=passphrase)
    follower = Follower(repository, "weights", passphrase=passphrase)
    with writer, Publisher(repository, "weights", passphrase=passphrase) as publisher:
        for step in range(3):
            weight[step::1000] += 1
            dcp.save({"w": weight}, storage_writer=writer, checkpoint_id=f"step-{step}")
            publisher.publish({"w": weight}, version=step).result()
            assert torch.equal(follower.stage(step).state_dict()["w"], weight)
    loaded = {"w": torch.zeros_like(weight)}
    dcp.load(loaded, storage_reader=Reader(repository, "run", passphrase=passphrase))
    assert torch.equal(loaded["w"], weight)
    print("the same bits")


def refusals():
    for attempt in (
        lambda: cw_snapshot.take,
        lambda: Reader("nowhere", "run"),
        lambda: init_repository("s3://bucket/run?endpoint=http://127.0.0.1:1"),
    ):
        try:
            attempt()
        except (ImportError, cw_snapshot.CwError) as error:
            print(error)


def imports():
    """Import every module, but for those that need a framework or a store's extra."""
    optional = {"accelerate", "lightning", "peft", "torchtitan", "transformers"}
    optional |= {"azure", "boto3", "botocore", "google", "google_crc32c", "requests", "tenacity", "urllib3"}
    for module in pkgutil.walk_packages(cw_snapshot.__path__, "cw_snapshot."):
        try:
            import_module(module.name)
        except ModuleNotFoundError as error:
            assert error.name.partition(".")[0] in optional, error


globals()[sys.argv[1]](*sys.argv[2:])

"""A training that saves, publishes and follows at each step.

    own_checkpoints.py REPOSITORY FOLDER [STEP:PLACE ...]

At each STEP:PLACE it prints "held STEP" and waits for the file FOLDER/go.STEP. Unless PLACE is "idle", a
background save waits there too, in the middle of storing a pack.
"""

import hashlib
import os
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp

from cw_snapshot.storage.backends import directory_writer
from cw_snapshot.storage.write.pack_uploader import PackUploader
from cw_snapshot.torch import Follower, Publisher, Reader, Writer

STEPS, PACK = 6, 1 << 20
repository, folder = sys.argv[1], Path(sys.argv[2])
holds = {int(step): place for step, place in (one.split(":") for one in sys.argv[3:])}
armed = {}


def hold(place):
    if (step := armed.pop(place, None)) is not None:
        print("held", step, flush=True)
        while not (folder / f"go.{step}").exists():
            time.sleep(0.02)


def write(descriptor, data, real=directory_writer._write):
    data = memoryview(data).cast("B")
    real(descriptor, data[: len(data) // 2])
    if len(data) > 2 * PACK:  # half of it is more than a snapshot would copy for being small
        hold("writing")
    real(descriptor, data[len(data) // 2 :])


def replace(source, target, real=Path.replace):
    if source.stat().st_size > PACK:
        hold("renaming")
    return real(source, target)


def upload(uploader, pack, real=PackUploader._upload):
    if pack.builder.size > PACK:
        hold("filling")
    return real(uploader, pack)


def digest(model):
    return hashlib.sha256(b"".join(one.numpy().tobytes() for one in model.state_dict().values())).hexdigest()


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(600, 600), torch.nn.Dropout(0.1), torch.nn.Linear(600, 600))


directory_writer._write, Path.replace, PackUploader._upload = write, replace, upload
torch.manual_seed(0)
model, replica, loaded = make_model(), make_model(), make_model()
optimizer = torch.optim.AdamW(model.parameters())
writer, reader = Writer(repository, "job.checkpoints", keep_last=STEPS), Reader(repository, "job.checkpoints")
publisher = Publisher(repository, "job.weights", keep_last=2)
follower = Follower(repository, "job.weights", folder=os.getenv("FOLLOW_INTO"))
for step in range(1, STEPS + 1):
    loss = model(torch.randn(4, 600)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    publisher.publish(model.state_dict(), version=step).result()
    follower.newer().apply(replica)
    publisher._thread.submit(threading.get_ident).result()  # so that only the save can meet the hold
    if step in holds:
        armed[holds[step]] = step
    hold("idle")
    dcp.async_save(model.state_dict(), storage_writer=writer, checkpoint_id=str(step))
    dcp.load(loaded.state_dict(), storage_reader=reader, checkpoint_id=str(step))
    writer.wait()
    assert digest(model) == digest(replica) == digest(loaded)
    print("step", step, loss.item().hex(), digest(model), flush=True)
publisher.close()
writer.close()

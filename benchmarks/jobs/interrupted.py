"""A training that is interrupted: interrupted.py MODEL [ENDPOINT BUCKET PREFIX]

With a store, it writes its own checkpoint there at SIGTERM and exits, and it begins from the one that it
finds. That goes through a folder in /dev/shm, with boto3's parallel transfers.
It needs RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT. Each rank prints lines of `event RANK WHAT TIME STEP`.
A step includes a wait of 0.1 s, as for a GPU, so that the daemons of the virtual nodes get to run.
"""

# ruff: noqa: E402

import os
import sys
import time

RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def tell(what, step=0):
    os.write(1, f"event {RANK} {what} {time.time():.3f} {step}\n".encode())


tell("started")

import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
import torch.distributed as dist

MODEL, *STORE = sys.argv[1:]
GPU_SECONDS = 0.1
signals = []


class OwnCheckpoint:
    """The files of the job's newest checkpoint."""

    def __init__(self, endpoint, bucket, prefix):
        import boto3
        from botocore.config import Config

        self.client = boto3.client("s3", endpoint_url=endpoint, config=Config(max_pool_connections=40))
        self.bucket, self.prefix = bucket, f"{prefix}/"
        signal.signal(signal.SIGTERM, lambda *_: (signals.append(True), tell("signalled")))

    def download(self, folder, is_needed=lambda _: True):
        """Return whether there is one."""
        tell("downloading")
        listed = self.client.list_objects_v2(Bucket=self.bucket, Prefix=self.prefix).get("Contents", [])
        names = list(filter(is_needed, (entry["Key"].removeprefix(self.prefix) for entry in listed)))

        def get(name):
            self.client.download_file(self.bucket, self.prefix + name, f"{folder}/{name}")

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(get, names))
        tell("downloaded")
        return bool(names)

    def upload(self, folder):
        def put(path):
            self.client.upload_file(str(path), self.bucket, self.prefix + path.name)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(put, Path(folder).iterdir()))


def staging():
    return tempfile.TemporaryDirectory(dir="/dev/shm")


def replicated(width):
    layers = [torch.nn.Linear(width, width), torch.nn.ReLU()]
    layers += [torch.nn.Linear(width, width), torch.nn.ReLU(), torch.nn.Linear(width, width)]
    return torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers)), (4, width)


def sharded():
    from torch.distributed.fsdp import fully_shard

    layers = [torch.nn.TransformerEncoderLayer(768, 12, 3072, batch_first=True) for _ in range(6)]
    mesh = dist.init_device_mesh("cpu", (WORLD_SIZE,))
    model = torch.nn.Sequential(*(fully_shard(layer, mesh=mesh) for layer in layers))
    return fully_shard(model, mesh=mesh), (1, 8, 768)


def train_with_dcp(own):
    if own:
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    dist.init_process_group("gloo")
    is_sharded = MODEL == "fsdp"
    model, shape = sharded() if is_sharded else replicated({"small": 512, "large": 4096}[MODEL])
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    step = 0

    def state():
        weights, moments = get_state_dict(model, optimizer)
        return {"model": weights, "optimizer": moments, "step": step}

    if own:
        with staging() as folder:
            # A sharded rank reads only the files that it has written.
            if own.download(folder, lambda name: not is_sharded or name.startswith(f"__{RANK}")):
                loaded = state()
                dcp.load(loaded, checkpoint_id=folder)
                set_state_dict(
                    model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"]
                )
                step = loaded["step"]
                del loaded
    tell("ready", step)
    while True:
        time.sleep(GPU_SECONDS)
        model(torch.randn(shape)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        tell("step", step)
        is_told = torch.tensor(len(signals))
        dist.all_reduce(is_told)
        if is_told:
            with staging() as folder:
                dcp.save(state(), checkpoint_id=folder, use_collectives=not is_sharded)
                own.upload(folder)
            dist.barrier()
            return


def train_with_trainer(own):
    import transformers

    class Events(transformers.TrainerCallback):
        def on_train_begin(self, _arguments, state, _control, **_):
            tell("ready", state.global_step)

        def on_step_end(self, _arguments, state, control, **_):
            time.sleep(GPU_SECONDS)
            tell("step", state.global_step)
            control.should_save = control.should_training_stop = bool(signals)

    transformers.logging.set_verbosity_error()
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=6))  # the shape of distilgpt2
    texts = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(50257, (1000, 16))]
    with staging() as output, staging() as earlier:
        arguments = transformers.TrainingArguments(
            output, per_device_train_batch_size=1, max_steps=10**6, save_strategy="no", use_cpu=True,
            logging_strategy="no", disable_tqdm=True, report_to="none",
        )  # fmt: skip
        trainer = transformers.Trainer(model, arguments, train_dataset=texts, callbacks=[Events()])
        trainer.train(resume_from_checkpoint=earlier if own and own.download(earlier) else None)
        own.upload(next(Path(output).glob("checkpoint-*")))


(train_with_trainer if MODEL == "trainer" else train_with_dcp)(OwnCheckpoint(*STORE) if STORE else None)
tell("saved")
os._exit(128 + signal.SIGTERM)

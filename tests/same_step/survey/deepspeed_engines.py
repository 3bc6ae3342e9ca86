"""Steps of an engine of DeepSpeed for which the hook must turn itself off. KIND says which."""

# imports: deepspeed
import os
import sys
from pathlib import Path

import deepspeed
import torch
from torch import nn

kind = os.environ["KIND"]
# This operator would be compiled at the start, and only serves ranks on one node.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
torch.distributed.init_process_group("gloo")
deepspeed.init_distributed("gloo")
if kind == "other-version":
    deepspeed.__version__ = "0.20.5"
zero = {"stage": 0 if kind == "stage-0" else 1, "reduce_bucket_size": 1000}
if kind == "offloading":
    zero["offload_optimizer"] = {"device": "cpu", "pin_memory": False}
config = {
    "train_micro_batch_size_per_gpu": 2,
    "zero_optimization": zero,
    "zero_force_ds_cpu_optimizer": False,
}
torch.manual_seed(0)
model = nn.Linear(4, 4)
if kind == "pipeline":
    model = deepspeed.PipelineModule([model], num_stages=1, loss_fn=nn.functional.mse_loss)
optimizer = torch.optim.AdamW(model.parameters())
engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
with Path(sys.argv[1], f"losses.{os.environ['RANK']}").open("w") as log:
    for step in range(12):
        features = torch.randn(2, 4)
        if kind == "pipeline":
            loss = engine.train_batch(iter([(features, features)]))
        else:
            loss = model(features).square().mean()
            engine.backward(loss)
            if kind == "counts":
                engine.optimizer.overflows = [step == 9]
            engine.step()
        print(loss.item().hex(), file=log)

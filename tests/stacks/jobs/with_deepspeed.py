"""DeepSpeed's engine with ZeRO stage 2. Start it with `deepspeed`."""

import deepspeed
import task
from deepspeed.utils import RepeatingLoader

CONFIG = {
    "train_micro_batch_size_per_gpu": 8,
    # DeepSpeed's own Adam is a CUDA kernel, which nvcc compiles at the start.
    "optimizer": {"type": "AdamW", "params": {"torch_adam": True}},
    "zero_optimization": {"stage": 2},
}

args = task.parse_arguments()
model = task.make_model()
engine, _, loader, _ = deepspeed.initialize(model=model, training_data=task.make_data(), config=CONFIG)
for step, batch in enumerate(RepeatingLoader(loader), 1):
    loss = engine(**{name: tensor.to(engine.device) for name, tensor in batch.items()}).loss
    engine.backward(loss)
    engine.step()
    if task.report(args, step, loss.item(), model):
        break

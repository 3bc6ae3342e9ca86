"""The shape of DeepSpeed's examples. STAGE is ZeRO's, PRECISION is bf16 or fp16, and PARTS accumulates gradients."""

# imports: deepspeed
import deepspeed
from sharded_common import *

# This operator would be compiled at the start, and only serves ranks on one node.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
# Most processors lack what DeepSpeed asks for, but torch computes in fp16 on all.
deepspeed.get_accelerator().is_fp16_supported = lambda: True
deepspeed.get_accelerator().supported_dtypes = lambda: [torch.float, torch.bfloat16, torch.half]
parts, precision = int(os.environ.get("PARTS", 1)), os.environ.get("PRECISION")
config = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": parts,
    "gradient_clipping": 1.0,
    "optimizer": {"type": "AdamW", "params": {"lr": 3e-3, "torch_adam": True}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 3e-3, "warmup_num_steps": 20}},
    "zero_optimization": {"stage": int(os.environ["STAGE"]), "reduce_bucket_size": 10_000},
    "bf16": {"enabled": precision == "bf16"},
    # The scale grows so fast that every few steps overflow.
    "fp16": {"enabled": precision == "fp16", "initial_scale_power": 15, "loss_scale_window": 2},
}
model = GPT()
engine, opt, _, schedule = deepspeed.initialize(
    model=model, model_parameters=decay_groups(model), config=config
)
torch.manual_seed(1 + rank)
for step in range(STEPS):
    for part in range(parts):
        loss = engine(*tokens())[1]
        engine.backward(loss)
        if "READ" in os.environ and step == 6:
            say("gradient", norm=deepspeed.utils.safe_get_full_grad(model.head.weight).norm())
        engine.step()
    counters = engine.global_steps, engine.micro_steps, engine.skipped_steps
    say(
        "step",
        step,
        counters,
        loss=loss,
        norm=engine.get_global_grad_norm(),
        scale=opt.loss_scale,
        lr=engine.get_lr()[0],
    )
final_state(model, opt.optimizer)

"""Fine-tunes distilgpt2 with FSDP2, ZeroRedundancyOptimizer or DeepSpeed's ZeRO.

Ranks write `rank step loss`, as those of examples/train_ddp.py do, and at last a hash of the weights and of
their part of the optimizer.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import sys
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from pacing import allowed_steps

# transformers imports these where it finds them, as beside DeepSpeed. Those builds need torch with CUDA.
sys.modules.update(torchvision=None, torchao=None)

from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel  # noqa: E402

MODEL = "distilbert/distilgpt2"
LENGTH = 8
Step = Callable[[torch.Tensor], torch.Tensor]


def plain_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> Step:
    def step(ids: torch.Tensor) -> torch.Tensor:
        loss = model(ids, labels=ids).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return step


def with_fsdp2(model: GPT2LMHeadModel) -> tuple[Step, torch.optim.Optimizer]:
    from torch.distributed.fsdp import fully_shard

    for part in (*model.transformer.h, model):
        fully_shard(part)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    return plain_step(model, optimizer), optimizer


def with_zero_redundancy(model: GPT2LMHeadModel) -> tuple[Step, torch.optim.Optimizer]:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    replica = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-4, fused=True)
    return plain_step(replica, optimizer), optimizer.optim


def with_deepspeed(model: GPT2LMHeadModel) -> tuple[Step, torch.optim.Optimizer]:
    import deepspeed

    # This operator would be compiled at the start, and only serves ranks on one node.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000_000},
    }
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    def step(ids: torch.Tensor) -> torch.Tensor:
        loss = engine(ids, labels=ids).loss
        engine.backward(loss)
        engine.step()
        return loss

    return step, optimizer


FRAMEWORKS = {"fsdp2": with_fsdp2, "zero-redundancy": with_zero_redundancy, "deepspeed": with_deepspeed}


def state_hash(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> str:
    digest = hashlib.sha256()
    own = [one for parameter, entry in optimizer.state.items() for one in (parameter, *entry.values())]
    for tensor in (*model.parameters(), *own):
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        digest.update(local.detach().float().contiguous().numpy())
    return digest.hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("framework", choices=FRAMEWORKS)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps-in", type=Path, required=True, help="see pacing.py")
    parser.add_argument("--tiny", action="store_true", help="a small model with random weights")
    args = parser.parse_args()

    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    text = Path(argparse.__file__).read_text()[:3000]
    if args.tiny:
        model = GPT2LMHeadModel(
            GPT2Config(vocab_size=256, n_positions=LENGTH, n_embd=32, n_layer=2, n_head=2)
        )
        tokens = torch.tensor(list(text.encode()))
    else:
        model = GPT2LMHeadModel.from_pretrained(MODEL, local_files_only=True)
        tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL, local_files_only=True)(text).input_ids)
    model.config.use_cache = False
    train, optimizer = FRAMEWORKS[args.framework](model.train())
    torch.manual_seed(1 + rank)
    batches = itertools.cycle(tokens.unfold(0, LENGTH, LENGTH)[rank::world, None])
    args.out.mkdir(parents=True, exist_ok=True)
    with (args.out / f"losses.{rank}").open("a", buffering=1) as out:
        for step in allowed_steps(args.steps_in):
            out.write(f"{rank} {step} {train(next(batches)).item().hex()}\n")
        out.write(f"{rank} final {state_hash(model, optimizer)}\n")
    dist.destroy_process_group()


main()

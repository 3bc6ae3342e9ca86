"""What the trainings of this folder share: a small Llama, its data, and the lines that tests read.

Ranks write `rank step loss,digest`, with a digest of the weights, and in the end `rank final step`.
"""

import argparse
import hashlib
import time
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import LlamaConfig, LlamaForCausalLM

WORDS = 64
SLOW_STEP_SECONDS = 0.3


def parse_arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--local_rank", help="DeepSpeed's launcher passes it")
    length = parser.add_mutually_exclusive_group(required=True)
    length.add_argument("--steps", type=int)
    length.add_argument("--slow-while", type=Path, help="train slowly until this file is gone")
    return parser.parse_args()


def make_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, attention_dropout=0.1, **sizes))


def make_data():
    texts = torch.randint(WORDS, (16384, 8), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": text, "labels": text} for text in texts]


def _write(args, step, value):
    args.out.mkdir(parents=True, exist_ok=True)
    with (args.out / f"losses.{dist.get_rank()}").open("a") as out:
        out.write(f"{dist.get_rank()} {step} {value}\n")


def report(args, step, loss, model):
    """Write a step's line, and return whether the step is the last. Rank 0 decides."""
    weights = b"".join(weight.detach().cpu().numpy().tobytes() for weight in model.parameters())
    _write(args, step, f"{loss.hex()},{hashlib.sha256(weights).hexdigest()[:16]}")
    if args.slow_while:
        time.sleep(SLOW_STEP_SECONDS)
    last = torch.tensor(int(step == args.steps if args.steps else not args.slow_while.exists())).cuda()
    dist.broadcast(last, 0)
    if last:
        _write(args, "final", step)
    return bool(last)

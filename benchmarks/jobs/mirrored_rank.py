"""A rank with the mirror, and distilgpt2's tensors under AdamW: mirrored_rank.py CHANNEL STORE

Each line of the input starts a step. A line that names two slots attaches them, with the descriptor
CHANNEL. After each step, a line of JSON has the hook's status and the time that was spent in the mirror.
The model only adds up its weights, since the mirror's cost does not depend on the forward pass.
The hook needs a second rank. That has one weight, makes no versions, and always votes for the next.
"""

import array
import json
import os
import sys
import time

import torch
import torch._dynamo  # once, for both ranks

from cw_snapshot.same_step import patches
from cw_snapshot.same_step.control import RankControl

WIDTH = 768
NORM = [(WIDTH,), (WIDTH,)]
LINEARS = [(WIDTH, 3 * WIDTH), (WIDTH, WIDTH), (WIDTH, 4 * WIDTH), (4 * WIDTH, WIDTH)]
LAYER = [*NORM, *NORM, *LINEARS, *(shape[1:] for shape in LINEARS)]
SHAPES = [(50257, WIDTH), (1024, WIDTH), *LAYER * 6, *NORM]
spent = array.array("d", [0, 0])  # the hook does not watch arrays


class SumOfWeights(torch.nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.rand(shape) for shape in shapes)

    def forward(self):
        return sum(weight.sum() for weight in self.weights)


def timed(owner, name):
    plain = getattr(owner, name)

    def call(*args, **kwargs):
        processor = time.process_time()
        clock = time.monotonic()
        result = plain(*args, **kwargs)
        spent[0] += time.monotonic() - clock
        spent[1] += time.process_time() - processor
        return result

    setattr(owner, name, call)


def main():
    torch.set_num_threads(1)
    rank = int(not os.fork())
    torch.distributed.init_process_group("gloo", f"file://{sys.argv[2]}", rank=rank, world_size=2)
    hook = patches.install()
    model = SumOfWeights([(1,)] if rank else SHAPES)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    while rank:
        hook.mirror.vote = lambda: sys.maxsize
        model().backward()
        optimizer.step()
    timed(hook.mirror, "vote")
    timed(hook.mirror, "end_step")
    for line in sys.stdin:
        if slots := line.split():
            hook.mirror.attach(int(sys.argv[1]), [os.open(slot, os.O_RDWR) for slot in slots])
        spent[0] = spent[1] = 0
        model().backward()
        optimizer.step()
        status = RankControl(hook).on_status([])
        print(json.dumps({"status": status, "seconds": spent[0], "processor": spent[1]}), flush=True)


main()

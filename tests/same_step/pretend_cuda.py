"""Makes the hook take host tensors for a GPU's, with stand-ins for streams and a generator.

It shows that the code for GPUs runs and journals the right values, not that its ordering suits a GPU.
"""

import contextlib
import types

import numpy as np
import torch

from cw_snapshot.same_step.state import devices


def install():
    offset = np.zeros(1, np.uint8)
    event = types.SimpleNamespace(synchronize=lambda: None, query=lambda: True)
    stream = types.SimpleNamespace(
        synchronize=lambda: None, record_event=lambda: event, wait_stream=lambda _: None
    )

    def draw():
        offset[0] += 1
        return int(offset[0])

    cuda = types.SimpleNamespace(
        is_initialized=lambda: True,
        current_stream=lambda _: stream,
        Stream=lambda _: stream,
        stream=contextlib.nullcontext,
        device=contextlib.nullcontext,
        cudart=lambda: types.SimpleNamespace(cudaHostRegister=lambda *_: 0, cudaHostUnregister=lambda _: 0),
        get_rng_state_all=lambda: [torch.from_numpy(offset.copy())],
        set_rng_state_all=lambda states: offset.fill(int(states[0])),
    )
    # Only the hook sees it: torch itself would call the real CUDA.
    devices.torch = types.SimpleNamespace(**{**vars(torch), "cuda": cuda})
    devices.on_host = lambda _: False
    torch.cuda.draw = draw

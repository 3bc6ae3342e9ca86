"""Trains gpu-check's transformer at a size that no CPU could compute, and prints what a take would copy.

    allocations_only.py WIDTH LAYERS SEQUENCES

Each operator only allocates its results, from torch's real allocator, so no memory is touched.
It prints the allocator's bytes before and after its cache is emptied, and the bytes of live tensors.
"""

import sys

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map

from cw_snapshot.coordinator.admin.gpu_check.programs import gpu_transformer

STEPS = 3


class AllocationsOnly(TorchDispatchMode):
    def __torch_dispatch__(self, operator, _types, arguments=(), options=None):
        if operator.is_view or "empty" in operator.__name__:
            return operator(*arguments, **(options or {}))
        originals = {}

        def to_meta(value):
            if isinstance(value, torch.Tensor) and value.is_cuda:
                meta = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="meta")
            elif isinstance(value, torch.device) and value.type == "cuda":
                meta = torch.device("meta")
            else:
                return value
            originals[id(meta)] = value
            return meta

        def to_gpu(value):
            if not (isinstance(value, torch.Tensor) and value.is_meta):
                return value
            if id(value) in originals:
                return originals[id(value)]
            return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="cuda")

        metas, meta_options = tree_map(to_meta, (arguments, options or {}))
        result = tree_map(to_gpu, operator(*metas, **meta_options))
        originals.clear()  # `tree_map` leaves cycles, which would keep the tensors alive
        return result


def main():
    width, layers, sequences = map(int, sys.argv[1:])
    with AllocationsOnly(), torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        with torch.device("cuda"):
            model = gpu_transformer.Decoder(width, layers)
        optimizer = torch.optim.AdamW(model.parameters())
        for _ in range(STEPS):
            gpu_transformer.train_step(model, optimizer, sequences)
    before = torch.cuda.memory_reserved()
    torch.cuda.empty_cache()  # the hook's zeros would touch the memory, and free none
    print(before, torch.cuda.memory_reserved(), torch.cuda.memory_allocated())


if __name__ == "__main__":
    main()

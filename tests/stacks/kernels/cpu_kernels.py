"""A stand-in for torch's CUDA kernels, which do nothing over the stand-in for CUDA: torch's CPU kernels.

With this folder on PYTHONPATH, `import torch` loads this module as a plugin, so a training needs no change.
Its tensors stay CUDA tensors, with their allocator, streams and events, and NCCL carries them.
The stand-in's GPU memory is host memory, so a CPU kernel can work on it in place.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch

# These only allocate, describe or fetch memory, which works over the stand-in. So do views.
_WITHOUT_KERNEL = {
    *("empty", "empty_strided", "resize_", "set_", "is_set_to", "record_stream"),
    *("_local_scalar_dense", "_efficientzerotensor"),
}
# torch registers these for all devices at once, and they launch kernels.
_FOR_ALL_DEVICES = ("aten::copy_",)
_CPU = torch.device("cpu")
_libraries = []
"""A library's kernels are removed when it is collected."""


def load() -> None:
    """Wait for the first use of CUDA: launchers import torch too, and compute nothing."""
    torch.cuda._lazy_call(_replace_kernels)


def _replace_kernels() -> None:
    # These kinds of attention exist only for CUDA.
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    library = torch.library.Library("aten", "IMPL")
    _libraries.append(library)
    with warnings.catch_warnings(action="ignore"):  # that kernels are replaced
        for full_name in (*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), *_FOR_ALL_DEVICES):
            namespace, _, rest = full_name.partition("::")
            name, _, overload = rest.partition(".")
            if namespace != "aten" or name in _WITHOUT_KERNEL:
                continue
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            if not operator.is_view:
                library.impl(operator, _on_cpu(operator), "CUDA", allow_override=True)


def _as_cpu_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return a CPU tensor with the same memory."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=_CPU)
    storage = tensor.untyped_storage()
    same = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), _CPU, storage.nbytes())
    empty = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    return empty.set_(same, tensor.storage_offset(), tensor.shape, tensor.stride())


def _on_cpu(operator: Any) -> Callable[..., Any]:
    def kernel(*arguments: Any, **options: Any) -> Any:
        pairs: list[tuple[torch.Tensor, torch.Tensor]] = []
        device = torch.device("cuda")

        def to_cpu(value: Any) -> Any:
            nonlocal device
            if isinstance(value, (list, tuple)):
                return [to_cpu(item) for item in value]
            if isinstance(value, torch.device) and value.type == "cuda":
                device = value
                return _CPU
            if isinstance(value, torch.Tensor) and value.is_cuda:
                device = value.device
                pairs.append((value, _as_cpu_tensor(value)))
                return pairs[-1][1]
            return value

        def to_gpu(value: Any) -> Any:
            if isinstance(value, (list, tuple)):
                return type(value)(to_gpu(item) for item in value)
            if not isinstance(value, torch.Tensor):
                return value
            for on_gpu, on_cpu in pairs:
                if value is on_cpu:
                    return on_gpu
            if any(value is argument for argument in arguments):  # the target of a copy to the host
                return value
            made = torch.empty_like(value, device=device)
            _as_cpu_tensor(made).copy_(value)
            return made

        cpu_arguments = to_cpu(arguments)
        cpu_options = {name: to_cpu(value) for name, value in options.items()}
        # A kernel runs after the earlier work of its stream, which may wait for NCCL.
        torch.cuda.current_stream(device).synchronize()
        result = operator(*cpu_arguments, **cpu_options)
        for on_gpu, on_cpu in pairs:
            if on_gpu.shape != on_cpu.shape:  # an empty `out`, which the kernel has resized
                _as_cpu_tensor(on_gpu.resize_(on_cpu.shape)).copy_(on_cpu)
        result = to_gpu(result)
        # Each refers to itself, and would keep the tensors alive until Python's next collection.
        to_cpu = to_gpu = None
        return result

    return kernel

"""Names the switch with which a framework stops doing what refuses a take.

The switches were read in the frameworks' sources (docs/guides/gpu.md has the versions). They only choose the
text of a fix: no refusal depends on recognizing a framework.
"""

from __future__ import annotations

from collections.abc import Iterable

from cw_snapshot.snapshot.gpu.sharing import SharedObjects, SharingKind

_EXPERTS = (
    "use the all-to-all dispatcher instead of DeepEP or HybridEP: `--moe-token-dispatcher-type alltoall` in "
    "Megatron, `model.moe_token_dispatcher_type=alltoall` in NeMo, "
    "`--all2all-backend allgather_reducescatter` in vLLM"
)
_SYMMETRIC_MEMORY = (
    "don't use torch's symmetric memory or asynchronous tensor parallelism; in vLLM, set "
    "VLLM_ALLREDUCE_USE_SYMM_MEM=0 and VLLM_ALLREDUCE_USE_FLASHINFER=0, and pass `--enforce-eager`"
)
_FLASHINFER = (
    "turn off FlashInfer's all-reduce: in vLLM, set VLLM_ALLREDUCE_USE_FLASHINFER=0 and pass "
    "`--enforce-eager`"
)
_CUDA_TENSORS = (
    "pass no CUDA tensors or events to other processes, as torch.multiprocessing and verl's weight updates do"
)
_BY_LIBRARY = {
    "transformer_engine": (
        "turn off Transformer Engine's overlap of communication: leave out `--tp-comm-overlap` in Megatron, "
        "or set `comm_overlap.tp_comm_overlap=False` in NeMo"
    ),
    "deep_ep": _EXPERTS,
    "hybrid_ep": _EXPERTS,
    "nvshmem": f"{_EXPERTS}; and {_SYMMETRIC_MEMORY}",
    "flashinfer": _FLASHINFER,
    "/vllm/": "pass `--disable-custom-all-reduce` to vLLM",
    "/cuda/bindings/": (
        f"Python code shared the GPU memory through cuda.bindings. If that code is FlashInfer, {_FLASHINFER}"
    ),
    "libuct_cuda": "keep UCX off CUDA IPC: UCX_TLS=^cuda_ipc",
    "libnccl": "load only one copy of NCCL, as a shared library",
}
"""By a part of the path of the library that called the driver."""
_TORCH = ("libtorch", "libc10")
_IPC = (SharingKind.IPC_IMPORTED, SharingKind.IPC_EXPORTED, SharingKind.IPC_EVENT)

_GRAPHS = {
    "torchtitan": "set `training.disable_cuda_graphs` in torchtitan",
    "verl": "set `actor_rollout_ref.rollout.enforce_eager=True` in verl",
    "vllm": "pass `--enforce-eager` to vLLM",
    "megatron": "pass `--cuda-graph-impl none` to Megatron, or set `model.cuda_graph_impl=none` in NeMo",
    "jax": "set XLA_FLAGS=--xla_gpu_enable_command_buffer= for JAX",
}
"""By a part of the process's command line, or of the path of a file that it has mapped."""


def against_sharing(objects: SharedObjects) -> str:
    """Return how to keep the library that made these objects from sharing GPU memory."""
    # The last match names the library itself. Earlier ones may be a folder, such as an environment's.
    matches = [part for part in (*_BY_LIBRARY, *_TORCH) if part in objects.library]
    part = max(matches, key=objects.library.rindex, default="")
    if part in _TORCH:
        if objects.kind in _IPC:
            return _CUDA_TENSORS
        return f"{_SYMMETRIC_MEMORY}. With expandable segments, also {_CUDA_TENSORS}"
    return _BY_LIBRARY.get(
        part, "turn off that library's own communication between GPUs, so that it uses NCCL"
    )


def against_graphs(traces: Iterable[str]) -> str:
    """Return how to keep NCCL calls out of CUDA graphs: for the frameworks that `traces` name, or else for
    all.

    :param traces: the words of a process's command line, and the paths of its mapped files.
    """
    text = "\n".join(traces).lower()
    switches = [switch for name, switch in _GRAPHS.items() if name in text]
    return "turn CUDA graphs off: " + "; ".join(switches or _GRAPHS.values())

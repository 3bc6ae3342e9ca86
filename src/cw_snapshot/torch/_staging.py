"""Copying tensors into host memory.

By default all are copied in the call; on a GPU that only queues the copy. With `defer`, the caller promises
that only `optimizer.step()` changes parameters and optimizer state. Those are then copied during the next
forward and backward pass, and a hook makes the next step wait. On a GPU, the copy runs on a side stream, and
only the training's stream waits. Buffers are still copied in the call: BatchNorm changes its buffers in the
forward pass, and torch does not count that as a change.

A fork would not help. Adam rewrites every page, so the copy would come back as page faults, and a child has
no GPU memory.
"""

from __future__ import annotations

import mmap
import os
import threading
import weakref
from collections.abc import Hashable, Iterable, Mapping
from concurrent.futures import Future
from functools import cache
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from cw_snapshot.tensors.errors import TensorChangedError
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import ByteArray
from cw_snapshot.torch._failures import PendingFailures

Key = TypeVar("Key", bound=Hashable)

_ALIGNMENT = 64
_ROOM_TO_STORE = 64 << 20
"""The bytes that a copy must leave free, for the smallest buffers with which it can be stored."""
_GROWTH = 256 << 20
"""The bytes that are allocated between two checks of the host's memory."""

_stagings: list[weakref.ref[Staging]] = []
_between_steps: weakref.WeakSet[Any] = weakref.WeakSet()
"""The optimizers that have made a step since the hooks exist, and are not making one now."""


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or else the tensor itself.

    A subclass that only marks an inner tensor, and adds nothing to its values, is unwrapped too.
    """
    if isinstance(tensor, DTensor):
        tensor = tensor._local_tensor
    # A wrapper with `trigger_wait` is the pending result of a collective. Its inner tensor is not ready.
    if not hasattr(tensor, "__tensor_flatten__") or hasattr(tensor, "trigger_wait"):
        return tensor
    names, context = tensor.__tensor_flatten__()
    parts = [getattr(tensor, name) for name in names]
    same_form = [part for part in parts if (part.shape, part.dtype) == (tensor.shape, tensor.dtype)]

    # A wrapper's other parts or its context may hold a scale, which must not get lost. But torchao's wrappers
    # for float8 training hold only caches and options.
    module = type(tensor).__module__
    is_quantized = module.startswith(("torchao.optim.", "torchao.quantization."))
    holds_nothing_else = len(parts) == 1 and not context
    is_training_wrapper = module.startswith("torchao.") and not is_quantized
    is_marker = holds_nothing_else or is_training_wrapper
    return same_form[0] if len(same_form) == 1 and is_marker else tensor


def bytes_of(tensor: torch.Tensor) -> ByteArray:
    """Return the bytes of a tensor in host memory; its own memory if it is contiguous."""
    dense = tensor.detach().resolve_conj().resolve_neg()
    if dense.itemsize == 1:  # torch can't copy some of its smallest types
        dense = dense.view(torch.uint8)
    dense = dense.contiguous()
    # A contiguous tensor may have any stride where a dimension has one element or none.
    array: ByteArray = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
    return array


def tensor_of(data: ByteArray, dtype: torch.dtype, shape: Iterable[int]) -> torch.Tensor:
    """Return a tensor in the memory of `data`."""
    if not data.size:
        return torch.empty(tuple(shape), dtype=dtype, device="cpu")
    return torch.from_numpy(data).view(dtype).view(tuple(shape))


class _Copy(NamedTuple):
    """One tensor to copy: `source`, this rank's shard, goes into `buffer` in host memory."""

    key: Any
    given: torch.Tensor
    """The caller's tensor. A change of a DTensor raises its version, but not that of its shard."""
    source: torch.Tensor
    buffer: torch.Tensor


class Staging:
    """Host memory for a copy of some tensors, kept from one copy to the next.

    :param defer: whether what an optimizer owns is copied in the background. An optimizer is known from its
        first step after a Staging was made.
    """

    def __init__(self, defer: bool = False) -> None:
        self.defer = defer
        self.failures = PendingFailures()
        """The next step of any optimizer raises these, before it changes anything."""
        self._stepped_since_copy = False
        """Whether a step has begun since the last copy."""
        self._failures_at_copy = 0
        """How many failures there had been at the last copy."""

        # The host memory, and its division into one buffer for each dtype and shape of `_layout`.
        self._memory: ByteArray = np.empty(0, np.uint8)
        self._pinned = False
        self._layout: list[tuple[torch.dtype, torch.Size]] = []
        self._buffers: list[tuple[ByteArray, torch.Tensor]] = []
        """Each buffer as bytes, and the same memory as a tensor."""

        self._streams: dict[torch.device, Any] = {}
        self._copying: _BackgroundCopy | None = None
        _register_hooks()
        _stagings.append(weakref.ref(self, _stagings.remove))

    def begin(
        self, tensors: Mapping[Key, torch.Tensor], dtypes: Mapping[Key, torch.dtype] | None = None
    ) -> Future[dict[Key, ByteArray]]:
        """Begin to copy the tensors as they are now; of a DTensor, this rank's shard.

        The arrays stay valid until the next call. Tied tensors share one.

        :param dtypes: the types to which some of them are cast, on their device.
        :raises HostMemoryError: there is no room for the copy.
        """
        self._wait()

        # Give each distinct tensor a buffer. Tied tensors have the same identity, and share one.
        buffer_indexes: dict[Key, int] = {}
        index_by_identity: dict[Hashable, int] = {}
        sources: list[tuple[Key, torch.Tensor, torch.Tensor]] = []
        layout = []
        for key, tensor in tensors.items():
            source = local_tensor(tensor)
            dtype = dtypes.get(key, source.dtype) if dtypes else source.dtype
            form = (dtype, source.shape)
            view = (source.dtype, source.stride(), source.is_conj(), source.is_neg())
            address = source.data_ptr() or id(source)  # a subclass may have no address
            identity = (address, form, view)
            if identity not in index_by_identity:
                index_by_identity[identity] = len(sources)
                sources.append((key, tensor, source))
                layout.append(form)
            buffer_indexes[key] = index_by_identity[identity]
        self._allocate(layout, pinned=any(source.is_cuda for _, _, source in sources))

        optimizer_sizes = _owned_by_optimizers() if self.defer else {}
        immediate_copies: list[_Copy] = []
        deferred_copies: list[_Copy] = []
        for (key, tensor, source), (_, buffer) in zip(sources, self._buffers, strict=True):
            is_of_optimizer = 0 < source.numel() <= optimizer_sizes.get(source.data_ptr(), 0)
            # An inference tensor has no version counter, by which a change during the copy would show.
            if is_of_optimizer and not tensor.is_inference():
                deferred_copies.append(_Copy(key, tensor, source, buffer))
            else:
                immediate_copies.append(_Copy(key, tensor, source, buffer))
        # On a GPU these are only queued, but before whatever the caller queues next.
        _copy_all(immediate_copies)

        streams = self._begin_side_streams({source.device for _, _, source in sources if source.is_cuda})
        arrays = {key: self._buffers[index][0] for key, index in buffer_indexes.items()}
        self._copying = _BackgroundCopy(deferred_copies, streams, arrays)
        return self._copying.done

    def raise_before_next_copy(self, *, alone: bool) -> None:
        """Raise the failure of an earlier background save, unless this rank might be the only one to do so.

        A rank that raises here leaves out a save, so all ranks must decide alike. Optimizer steps raise
        failures too, but ranks learn of a failure at different steps. So if a step has run since the last
        copy, others may have raised the failure already, and this rank leaves it to its next step.

        :param alone: no other rank takes part, so any failure is raised.
        """
        is_new_to_all = self.failures.added > self._failures_at_copy and not self._stepped_since_copy
        self._stepped_since_copy = False
        self._failures_at_copy = self.failures.added
        if alone or is_new_to_all:
            self.failures.raise_once()

    def close(self) -> None:
        """Wait for the copy, and give up the memory. It is freed with the last of its arrays."""
        self._wait()
        self._release()

    def _begin_side_streams(self, devices: set[torch.device]) -> dict[torch.device, Any]:
        """Make each GPU's side stream wait for all that the training has queued so far, and return them."""
        streams = {}
        for device in devices:
            if device not in self._streams:
                self._streams[device] = torch.cuda.Stream(device)
            streams[device] = self._streams[device]
            streams[device].wait_stream(torch.cuda.current_stream(device))
        return streams

    def _before_step(self) -> None:
        copying = self._copying
        if copying:
            copying.allow_changes()
        self._stepped_since_copy = True

    def _wait(self) -> None:
        if self._copying:
            self._copying.done.exception()  # waits without raising
            self._copying = None

    def _release(self) -> None:
        self._memory = np.empty(0, np.uint8)
        self._pinned = False
        self._layout = []
        self._buffers = []

    def _allocate(self, layout: list[tuple[torch.dtype, torch.Size]], pinned: bool) -> None:
        """Make a buffer for each dtype and shape. The memory is reused if it is large enough."""
        lacks_pinning = pinned and not self._pinned
        if layout == self._layout and not lacks_pinning:
            return
        sizes = [shape.numel() * dtype.itemsize for dtype, shape in layout]
        aligned_sizes = [size + -size % _ALIGNMENT for size in sizes]
        starts = np.cumsum([0, *aligned_sizes]).tolist()
        total_bytes = starts[-1]
        if total_bytes > self._memory.size or lacks_pinning:
            self._release()
            self._memory = _host_memory(total_bytes, pinned)
            self._pinned = pinned
        arrays = [self._memory[start : start + size] for start, size in zip(starts, sizes, strict=False)]
        with torch.inference_mode(False):
            self._buffers = [
                (array, tensor_of(array, *form)) for array, form in zip(arrays, layout, strict=True)
            ]
        self._layout = layout


class _BackgroundCopy:
    """A thread that copies tensors; those of a GPU on a side stream."""

    def __init__(self, copies: list[_Copy], streams: dict[torch.device, Any], arrays: Any) -> None:
        self.done: Future[Any] = Future()
        self.done.set_running_or_notify_cancel()
        self._versions = [(copy.key, copy.given, copy.given._version) for copy in copies]
        self._changed: list[Any] = []
        self._events: dict[torch.device, Any] = {}
        self._queued = threading.Event()
        self._lock = threading.Lock()
        threading.Thread(target=self._run, args=(copies, streams, arrays), name="cw-snapshot staging").start()

    def allow_changes(self) -> None:
        """Return when the caller may change the tensors. On a GPU, only the caller's stream waits."""
        if self.done.done():
            return
        self._queued.wait()
        self._compare_versions()
        for device, event in self._events.items():
            torch.cuda.current_stream(device).wait_event(event)

    def _run(self, copies: list[_Copy], streams: dict[torch.device, Any], arrays: Any) -> None:
        try:
            self._queue(copies, streams)
            for event in self._events.values():
                event.synchronize()
            self._compare_versions()
            if self._changed:
                raise TensorChangedError(key=self._changed[0])
        except BaseException as error:
            self.done.set_exception(error)
        else:
            self.done.set_result(arrays)

    def _queue(self, copies: list[_Copy], streams: dict[torch.device, Any]) -> None:
        try:
            for device, stream in streams.items():
                # A new thread would otherwise make a context on the first GPU.
                torch.cuda.set_device(device)
                with torch.cuda.stream(stream):
                    _copy_all([copy for copy in copies if copy.source.device == device])
                self._events[device] = stream.record_event(torch.cuda.Event(blocking=True))
            _copy_all([copy for copy in copies if not copy.source.is_cuda])
        finally:
            self._queued.set()

    def _compare_versions(self) -> None:
        """Note what was changed in place. Only the first call looks: later changes do no harm."""
        with self._lock:
            self._changed += [key for key, tensor, version in self._versions if tensor._version != version]
            self._versions = []


def _copy_all(copies: list[_Copy]) -> None:
    """Copy in few calls, since each must get the GIL back from the training."""
    for cuda in (True, False):
        pairs = [copyable(copy.buffer, copy.source) for copy in copies if copy.source.is_cuda == cuda]
        if pairs:
            buffers, sources = zip(*pairs, strict=True)
            # With `non_blocking`, torch does a cast on the GPU.
            with torch.no_grad():
                torch._foreach_copy_(buffers, sources, non_blocking=cuda)


def copyable(buffer: torch.Tensor, source: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return both as bytes if that gives the same copy: torch can not copy some of its smallest types."""
    if source.itemsize == 1 and source.dtype == buffer.dtype:
        return buffer.view(torch.uint8), source.view(torch.uint8)
    return buffer, source


def _host_memory(nbytes: int, pinned: bool) -> ByteArray:
    """Allocate in steps, and check the free memory before each: the node's other ranks are allocating too."""
    purpose = "a copy of the tensors"
    require_memory(nbytes + min(nbytes, _ROOM_TO_STORE), purpose)
    # torch's allocator would round pinned memory up to a power of two, and never free it. The mapping is
    # shared, as CUDA's own are, since a fork copies private pinned pages at once.
    memory = np.frombuffer(mmap.mmap(-1, nbytes or 1), np.uint8) if pinned else np.empty(nbytes, np.uint8)
    for start in range(0, nbytes, _GROWTH):
        if start:
            require_memory(nbytes - start + _ROOM_TO_STORE, purpose)
        # Touch each page, so that it counts as used in the next check.
        memory[start : start + _GROWTH : mmap.PAGESIZE] = 0
    if pinned:
        runtime = torch.cuda.cudart()
        address = memory.ctypes.data
        portable = 1  # cudaHostRegisterPortable: pinned for all CUDA contexts
        torch.cuda.check_error(runtime.cudaHostRegister(address, memory.size, portable))
        weakref.finalize(memory, runtime.cudaHostUnregister, address).atexit = False
    return memory


def _owned_by_optimizers() -> dict[int, int]:
    """Return the tensors that only a step with our hook will change: their numbers of elements by address."""
    tensors: list[Any] = []
    for optimizer in list(_between_steps):
        # A CUDA graph repeats a step without its hooks.
        if any(group.get("capturable") for group in optimizer.param_groups):
            continue
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                # A step leaves a frozen parameter alone, and merging an adapter changes it.
                if isinstance(parameter, torch.nn.Parameter) and not parameter.requires_grad:
                    continue
                state = optimizer.state.get(parameter)
                tensors.append(parameter)
                if isinstance(state, dict):
                    tensors += state.values()

    local_tensors = (local_tensor(tensor) for tensor in tensors if isinstance(tensor, torch.Tensor))
    return {
        tensor.data_ptr(): tensor.numel()
        for tensor in local_tensors
        if type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    }


@cache
def _register_hooks() -> None:
    def before_step(optimizer: Any, *_: object) -> None:
        # A save from within this step's closure must not defer its copy: this hook, which waits for copies,
        # has run by then.
        _between_steps.discard(optimizer)
        references = _stagings.copy()  # garbage collection may remove one meanwhile
        stagings = list(filter(None, (reference() for reference in references)))
        # All must see the step before one raises. Another rank may not know of that failure yet, and the
        # ranks would then disagree on whether their next save or version is left out.
        for staging in stagings:
            staging._before_step()
        for staging in stagings:
            staging.failures.raise_once()

    def after_step(optimizer: Any, *_: object) -> None:
        _between_steps.add(optimizer)

    register_optimizer_step_pre_hook(torch.compiler.disable(before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(after_step))
    # A child has none of the threads that it would wait for.
    os.register_at_fork(after_in_child=_stagings.clear)

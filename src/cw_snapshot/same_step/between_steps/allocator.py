"""Removes the free blocks of torch's caching allocator from what a take copies and stores.

1. `torch.cuda.empty_cache()` returns free segments, and the free pages of expandable segments. The driver
   does not copy those.
2. The other free blocks lie between live tensors, and are filled with zeros. The driver copies these blocks,
   but a snapshot stores no zeros. Private pools are not zeroed.

The allocator's counters include the hook's allocations, so `max_memory_allocated` may rise to what step 1 has
left.
"""

from __future__ import annotations

import ctypes
from collections import defaultdict
from typing import Any

_LARGEST_SMALL = 1 << 20
"""The largest request that the pool of small blocks serves (kSmallSize in torch's allocator)."""
_DEFAULT_POOL = (0, 0)


def trim(torch: Any) -> tuple[int, int, int]:
    """Give free segments back to the driver, and fill the free blocks of the others with zeros, which a
    snapshot does not store.

    Call this only at a quiesce point: freeing waits for all GPU work, and so for the peers of NCCL's calls.

    :returns: the bytes that the allocator held before, those that it holds now, and those of live tensors.
    """
    cuda = torch.cuda
    # Only GPUs with memory are touched: a call on any other would create a context there.
    devices = [device for device in range(cuda.device_count()) if cuda.memory_reserved(device)]
    reserved_before = sum(map(cuda.memory_reserved, devices))
    for device in devices:
        cuda.synchronize(device)
    cuda.empty_cache()
    if cuda.get_allocator_backend() == "native":  # no other lists its blocks
        for device, requests in free_blocks(cuda.memory_snapshot()).items():
            with cuda.device(device):
                _zero(cuda, device, requests)
        cuda.empty_cache()  # a request that the allocator rounds up may have made a new segment
    return reserved_before, sum(map(cuda.memory_reserved, devices)), sum(map(cuda.memory_allocated, devices))


def free_blocks(segments: list[dict[str, Any]]) -> dict[int, list[tuple[int, int]]]:
    """Return for each GPU the size and stream of the requests that take up its free blocks, largest first.

    Private pools are left out: a CUDA graph uses its pool's free blocks whenever it is replayed.
    """
    requests: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for segment in segments:
        if tuple(segment["segment_pool_id"]) != _DEFAULT_POOL:
            continue
        free_sizes = (block["size"] for block in segment["blocks"] if block["state"] == "inactive")
        for size in free_sizes:
            if segment["segment_type"] == "small":
                # A larger request would go to the pool of large blocks, so ask in pieces.
                sizes = [min(_LARGEST_SMALL, size - offset) for offset in range(0, size, _LARGEST_SMALL)]
            else:
                sizes = [size] if size > _LARGEST_SMALL else []  # the other pool would serve it
            requests[segment["device"]] += [(request_size, segment["stream"]) for request_size in sizes]
    return {device: sorted(device_requests, reverse=True) for device, device_requests in requests.items()}


def _zero(cuda: Any, device: int, requests: list[tuple[int, int]]) -> None:
    """Fill a GPU's free blocks with zeros.

    Each block is allocated first: another thread of the job may have got it since the list was made. The
    driver writes the zeros, because the job's dispatch modes and profilers would see an operator.
    """
    memset = ctypes.CDLL("libcuda.so.1").cuMemsetD8Async
    memset.argtypes = [ctypes.c_uint64, ctypes.c_ubyte, ctypes.c_size_t, ctypes.c_void_p]
    addresses = []
    try:
        for size, stream in requests:
            addresses.append(cuda.caching_allocator_alloc(size, device, stream))
        cuda.synchronize(device)  # another thread may have queued work on a block's former contents
        for address, (size, _) in zip(addresses, requests):
            # On the default stream: the job may have destroyed the block's own.
            status = memset(address, 0, size, None)
            if status:
                raise RuntimeError(f"cuMemsetD8Async returned {status}")
        cuda.synchronize(device)
    finally:
        for address in addresses:
            cuda.caching_allocator_delete(address)

"""A torch.distributed backend for CPU tensors that survives dead links: `cwsnap`, over our net plugin.

    import cwsnap_backend
    dist.init_process_group("cwsnap")

All that DistributedDataParallel and FSDP2 (fully_shard) need for training, in rings over all NICs; one step
of a ring waits for the one before. An example, and what the plugin is tested with where there is no GPU:
functional collectives and DTensor.full_tensor() need a backend in C++.

Like NCCL, it reports its collectives to the profiler plugin whose path is in NCCL_PROFILER_PLUGIN.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future

from cw_snapshot.snapshot.native import net_plugin

sys.path.append(str(Path(__file__).parent))

from cwsnap_net import Plugin, until
from cwsnap_profiler import Profiler

_REDUCE = {
    dist.ReduceOp.SUM: torch.Tensor.add_,
    dist.ReduceOp.AVG: torch.Tensor.add_,
    dist.ReduceOp.PRODUCT: torch.Tensor.mul_,
    dist.ReduceOp.MAX: lambda mine, other: torch.maximum(mine, other, out=mine),
    dist.ReduceOp.MIN: lambda mine, other: torch.minimum(mine, other, out=mine),
}


@cache
def _plugin() -> Plugin:
    return Plugin(net_plugin(), 12)


def _done(result: Any) -> Any:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(result)
    return _create_work_from_future(future)


class RingGroup(dist.ProcessGroup):
    """Each rank sends to the next one and receives from the one before."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        self._rank, self._size = rank, size
        self._limit = timeout.total_seconds()
        self._name = self._description = ""
        self._profiler: Profiler | None = None
        if size == 1:
            return
        if Path(path := os.environ.get("NCCL_PROFILER_PLUGIN", "")).is_file():
            identity = store.compare_set("cwsnap-id", "", str(secrets.randbits(64)))  # the first one wins
            self._profiler = Profiler(path, int(identity), size, rank)
        plugin = _plugin()
        handle, listener = plugin.listen(rank % plugin.devices())
        store.set(f"cwsnap-{rank}", handle.hex())
        following = bytes.fromhex(store.get(f"cwsnap-{(rank + 1) % size}").decode())
        attempt = plugin.connecting(following)
        self._next = until(attempt, self._limit)
        self._previous = until(lambda: plugin.accept(listener), self._limit)
        plugin.close_listen(listener)

    def _collective(self, function: str) -> AbstractContextManager[None]:
        return self._profiler.collective(function) if self._profiler else nullcontext()

    def shutdown(self) -> None:
        if self._profiler:
            self._profiler.finalize()
            self._profiler = None

    def _pass(self, out: torch.Tensor | None, into: torch.Tensor | None) -> None:
        """One step of the ring; tensors are contiguous."""
        plugin, requests = _plugin(), []
        if into is not None:
            place = [(into.data_ptr(), into.nbytes, 0)]
            requests.append(until(lambda: plugin.irecv(self._previous, place), self._limit))
        if out is not None:
            requests.append(until(lambda: plugin.isend(self._next, out.data_ptr(), out.nbytes), self._limit))
        for request in requests:
            until(lambda: plugin.test(request), self._limit)  # noqa: B023 - called at once

    def _reduce_pieces(self, pieces: Sequence[torch.Tensor], op: Any) -> None:
        """Piece k of all ranks is reduced into that of rank k; the others are left half reduced."""
        reduce = _REDUCE[getattr(op, "op", op)]
        for step in range(self._size - 1):
            mine = pieces[(self._rank - step - 2) % self._size]
            other = torch.empty_like(mine)
            self._pass(pieces[(self._rank - step - 1) % self._size], other)
            reduce(mine, other)
        if op == dist.ReduceOp.AVG:
            pieces[self._rank].div_(self._size)

    def _gather_pieces(self, pieces: Sequence[torch.Tensor]) -> None:
        """Piece k comes from rank k."""
        for step in range(self._size - 1):
            self._pass(pieces[(self._rank - step) % self._size], pieces[(self._rank - step - 1) % self._size])

    def allreduce(self, tensors: list[torch.Tensor], options: Any = None) -> Any:
        op = options.reduceOp if options is not None else dist.ReduceOp.SUM
        for tensor in tensors:
            flat = tensor.contiguous().view(-1)
            pieces = flat.tensor_split(self._size)
            with self._collective("AllReduce"):
                self._reduce_pieces(pieces, op)
                self._gather_pieces(pieces)
            if flat.data_ptr() != tensor.data_ptr():
                tensor.copy_(flat.view_as(tensor))
        return _done(tensors)

    def broadcast(self, tensors: list[torch.Tensor], options: Any) -> Any:
        for tensor in tensors:
            flat = tensor.contiguous()
            behind = (self._rank - options.rootRank) % self._size
            with self._collective("Broadcast"):
                if behind:
                    self._pass(None, flat)
                if behind < self._size - 1:
                    self._pass(flat, None)
            if flat.data_ptr() != tensor.data_ptr():
                tensor.copy_(flat)
        return _done(tensors)

    def allgather(self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], _: Any = None) -> Any:
        for pieces, mine in zip(outputs, inputs, strict=True):
            gathered = [torch.empty_like(piece, memory_format=torch.contiguous_format) for piece in pieces]
            gathered[self._rank].copy_(mine)
            with self._collective("AllGather"):
                self._gather_pieces(gathered)
            for piece, found in zip(pieces, gathered, strict=True):
                piece.copy_(found)
        return _done(outputs)

    def _allgather_base(self, output: torch.Tensor, mine: torch.Tensor, _: Any = None) -> Any:
        pieces = output.view(-1).chunk(self._size)
        pieces[self._rank].copy_(mine.reshape(-1))
        with self._collective("AllGather"):
            self._gather_pieces(pieces)
        return _done(output)

    def _reduce_scatter_base(self, output: torch.Tensor, whole: torch.Tensor, options: Any = None) -> Any:
        op = options.reduceOp if options is not None else dist.ReduceOp.SUM
        pieces = whole.reshape(-1).clone().chunk(self._size)
        with self._collective("ReduceScatter"):
            self._reduce_pieces(pieces, op)
        output.copy_(pieces[self._rank].view_as(output))
        return _done(output)

    # Newer names of the same two.
    all_gather_single = _allgather_base
    reduce_scatter_single = _reduce_scatter_base

    def barrier(self, _: Any = None) -> Any:
        return self.allreduce([torch.zeros(self._size)])

    def getBackendName(self) -> str:  # noqa: N802
        return "cwsnap"

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name

    def getGroupDesc(self) -> str:  # noqa: N802
        return self._description

    def setGroupDesc(self, description: str) -> None:  # noqa: N802
        self._description = description


dist.Backend.register_backend("cwsnap", RingGroup, devices=["cpu"])

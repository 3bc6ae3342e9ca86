"""Stand-ins for what criu and the GPU driver do in a take and a restore. The tree's memory is one page."""

from __future__ import annotations

import os
import threading
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.hollow.nodes.patching import no_findings, nothing
from benchmarks.hollow.nodes.pids import ROOT_PID
from benchmarks.hollow.nodes.trees import HollowTree, TreeState, find
from benchmarks.hollow.scenario import COMMAND, RANKS
from cw_snapshot.snapshot.files.changes.rule import TreeFileChanges, no_changes
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.images.metadata.schema import CONTAINER_SCHEMA, SCHEMA
from cw_snapshot.snapshot.network.socket_peers import TcpConnection
from cw_snapshot.snapshot.preflight.job import socket_findings
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.process.launch import LaunchedTree
from cw_snapshot.snapshot.take.gpu_take import GpuPauseTimes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.write.writer import TreeWriter

BARE_METADATA = {
    "schema": SCHEMA,
    "platform": {"node": "n1", "kernel": "6.1", "machine": "x86_64", "instructions": [], "criu": "4.1"},
    "root": 1,
    "shell_job": False,
    "stopped_before": [],
    "processes": [{"pid": 1}],
    "files": [],
    "directories": [],
    "sockets": [{"kind": "tcp", "state": "listening", "local": "0.0.0.0:29400", "remote": ""}],
    "stdio": {},
}
"""The least metadata of a tree that a restore accepts."""
_LOG = FileRecord(1, "/data/output.log", os.O_WRONLY | os.O_APPEND, 0, 0, 0o644)
_LIBRARIES = [
    FileRecord(
        number, f"/opt/conda/lib/lib{number}.so", 0, 0, 1 << 20, 0o755, build_id=f"{number:040}", mapped=True
    )
    for number in range(2, 200)
]
_FILES = [record.to_json() for record in (_LOG, *_LIBRARIES)]
_GPU_BYTES = 1 << 20
_WRITER_BYTES = 128 << 20
_writing = threading.Semaphore(2)
"""A writer has several threads, and a machine has too few pids for those of all nodes at once."""


class HollowTake:
    """Stands in for `GpuTreeTake`."""

    log = None
    gpu_bytes = RANKS * _GPU_BYTES
    used_gpus = ()
    """No driver can harm a hollow job, so none is watched."""
    large_file_bytes = 0
    extra_memory_bytes = 0
    plugin_stats = None
    without_shadow = ()
    uses_rdma = False
    communicators = None
    stream_files = prepare = hold = open = restore = abort = end = nothing
    unread_terminals = no_findings

    def __init__(self, tree: HollowTree, **_: object) -> None:
        self.tree = tree
        self.container = tree.container
        self.notes: list[Finding] = []
        self.times = GpuPauseTimes()
        self.bytes_by_gpu = {f"GPU-{tree.node.number:032}-{gpu:03}": _GPU_BYTES for gpu in range(RANKS)}
        facts = {"unheld": [], "addresses": [tree.state.address_of(tree.state.number)]}
        self.drain = SimpleNamespace(facts=facts, refuse_awaited=nothing)

    def preflight(self, _: TreeSize) -> list[Finding]:
        holder = f"pid {self.tree.pid} (python3) fd 100"
        return [
            socket_findings.outside_finding(holder, TcpConnection(local, remote, 0))
            for local, remote in self.tree.state.connections()
        ]

    def count_gpus(self, size: TreeSize) -> TreeSize:
        return replace(size, gpu_bytes=self.gpu_bytes, gpu_processes=RANKS)

    def planned_copy(self) -> dict[str, object]:
        room = {"the machine": 2 * self.gpu_bytes}
        copy = {"boot": str(self.tree.node.number), "available": room, "own_bytes": self.bytes_by_gpu}
        return copy | {"whole_bytes": {}, "arenas": False}

    def lock(self) -> None:
        self.times = GpuPauseTimes(time.monotonic())

    def stop(self) -> None:
        self.times.mark("stopped")

    def skeleton(self) -> None:
        self.times.mark("dumped")

    def shadow(self) -> None:
        self.times.mark("shadowed")

    def release(self) -> None:
        self.times.mark("went")

    def kill(self) -> None:
        self.tree.end()

    def dumped_sockets(self) -> list[dict[str, str]]:
        return self.tree.state.sockets()

    def metadata(self) -> dict[str, Any]:
        pids = range(ROOT_PID, ROOT_PID + 1 + RANKS)
        return {
            **BARE_METADATA,
            "root": ROOT_PID,
            "processes": [{"pid": pid, "comm": "python3", "cmdline": list(COMMAND)} for pid in pids],
            "files": _FILES,
            "sockets": self.dumped_sockets(),
            "gpu": {
                "processes": [{"pid": pid, "thread": pid} for pid in pids[1:]],
                "gpus": [{"uuid": uuid, "name": "hollow", "total": _GPU_BYTES} for uuid in self.bytes_by_gpu],
                "bytes": self.bytes_by_gpu,
            },
            "communicators": self.communicators,
            "hollow": asdict(self.tree.state),
            **self._container_metadata(),
        }

    def _container_metadata(self) -> dict[str, Any]:
        if self.container is None:
            return {}
        details = {"interfaces": {}, "stdio": {}, "needs": {"uids": [0], "gids": [0], "capabilities": 0}}
        return {"schema": CONTAINER_SCHEMA, "container": self.container.to_json() | details}


class _RandomPage:
    finish = nothing

    def runs(self) -> list[tuple[int, int]]:
        return [(0, PAGE_SIZE)]

    def read_into(self, _start: int, buffer: memoryview) -> None:
        buffer[:] = os.urandom(PAGE_SIZE)


class LateWriter:
    """Stands in for `ParallelWriter`. It is a real `TreeWriter`, whose threads live only while it stores."""

    allow_more = close = nothing

    def __init__(
        self,
        repository: Repository,
        broker: ChunkBroker,
        _settings: object,
        progress: Any,
        *_: object,
        **__: object,
    ) -> None:
        self._repository = repository
        self._broker = broker
        self._progress = progress
        self._writer: TreeWriter | None = None

    def store(self, take: HollowTake) -> ManifestRef:
        options = {
            "threads": 1,
            "memory": _WRITER_BYTES,
            "probe": False,
            "restorable": False,
            "progress": self._progress,
        }
        with _writing, TreeWriter(self._repository, self._broker, **options) as self._writer:
            self._writer.add_stream(f"pages/{ROOT_PID}", _RandomPage(), "pages")
            return self._writer.finish(take.metadata())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)


class HollowUpload:
    """Stands in for `TreeUpload`."""

    total = page_bytes = PAGE_SIZE
    close = nothing

    def __init__(self, take: HollowTake, writer: LateWriter, *_: object) -> None:
        self._take = take
        self._writer = writer

    @property
    def metadata(self) -> dict[str, Any]:
        return self._take.metadata()  # to keep that of all nodes would take gigabytes

    def finish(self) -> ManifestRef:
        return self._writer.store(self._take)


class TreeBuilder:
    """What the stand-ins for a restore and for a migration's destination share."""

    log = None
    reset = end = nothing

    def __init__(self, *, log: Path, status: Path, addresses: Mapping[str, str], **_: object) -> None:
        self.notes: list[str] = []
        self.launched: LaunchedTree | None = None
        self._files = log, status
        self._moves = addresses
        self._tree: HollowTree | None = None

    def _build(self, state: TreeState) -> None:
        self._tree = HollowTree(state.after(self._moves), *self._files)
        self.launched = self._tree.launched

    def abort(self) -> None:
        if self._tree:
            self._tree.end()


class HollowRestore(TreeBuilder):
    """Stands in for `TreeRestore`."""

    owner = 0
    uses_log = True
    prepare = unlock = fill = release = sinks = nothing

    def __init__(self, metadata: Mapping[str, Any], *, into: Any, **options: Any) -> None:
        super().__init__(**options)
        self._state = TreeState(**metadata["hollow"])
        self._into = into

    def plan(self, *_: object) -> tuple[list[Finding], list[object]]:
        return [], [FileDecision(_LOG, FileAction.APPEND, "the job appends to it")]

    def renew_time_budget(self, _began: float) -> None:
        """No job here has one."""

    def file_changes(self) -> TreeFileChanges:
        return no_changes()

    rewinds = ()

    def later_files(self, *_: object) -> SimpleNamespace:
        moves = SimpleNamespace(finish=no_findings)
        entries = [SimpleNamespace(path="/data/events.1", is_checkpoint=False)]
        return SimpleNamespace(
            yield_to_checkpoint=nothing,
            put_back=list,
            search=nothing,
            set_aside=no_findings,
            inodes_aside=no_findings,
            entries=entries,
            unfinished=[],
            moves=moves,
        )

    def image_sinks(self, _: object) -> dict[str, object]:
        return {}

    def skeleton(self) -> None:
        self._build(self._state)
        if self._into:
            find(self._into.pid).adopt(self._tree)

    def go(self) -> int:
        self._tree.run()
        return self._tree.pid


def page_restore(*_: object) -> SimpleNamespace:
    """Stands in for `ParallelRestore`."""

    def restore_pages(_sinks: object, progress: Any, _prefetcher: object) -> None:
        progress(PAGE_SIZE, PAGE_SIZE)

    return SimpleNamespace(
        start_workers=nothing, restore_pages=restore_pages, close=nothing, source_bytes=Counter()
    )

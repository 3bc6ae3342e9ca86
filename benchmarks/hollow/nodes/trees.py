"""A tree without processes, and the stand-ins through which the product looks at one."""

from __future__ import annotations

import itertools
import multiprocessing
import signal
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache
from multiprocessing.synchronize import Barrier
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.hollow.nodes import pids
from benchmarks.hollow.nodes.node import this_node, timeline
from benchmarks.hollow.nodes.ranks import HollowRank
from benchmarks.hollow.scenario import RANKS, node_address
from cw_snapshot.coordinator.records.directory import write_json
from cw_snapshot.snapshot.gpu.nccl.bootstrap_paths import BootstrapGroup
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.process.launch import LaunchedTree

_STORE_PORT = 29400
_INIT_SECONDS = 300
processes: dict[int, Any] = {}
"""The living hollow processes of all nodes of this host, by pid."""
Endpoint = tuple[str, int]


def _listening_port(tree: int, rank: int) -> int:
    return 10000 + (tree * RANKS + rank % RANKS) % 19000


def _dialling_port(tree: int, connection: int) -> int:
    return 32768 + (tree * 1009 + connection) % 28000


@dataclass(frozen=True)
class TreeState:
    """All that a snapshot or a migration carries of a hollow tree."""

    number: int
    moved: dict[str, str] = field(default_factory=dict)
    """For each tree that has left its first node, that node's address and the present one."""

    def after(self, moves: Mapping[str, str]) -> TreeState:
        moved = {old: new for old, new in moves.items() if old != new}
        return replace(self, moved=moved | {first: moves.get(now, now) for first, now in self.moved.items()})

    def address_of(self, tree: int) -> str:
        first = node_address(tree)
        return self.moved.get(first, first)

    def listeners(self) -> list[Endpoint]:
        own = self.address_of(self.number)
        of_ranks = [(own, _listening_port(self.number, rank)) for rank in range(RANKS)]
        return of_ranks if self.number else [*of_ranks, (own, _STORE_PORT)]

    def connections(self) -> Iterator[tuple[Endpoint, Endpoint]]:
        """Yield the local and remote ends: gloo's with other nodes, and each rank's with rank 0's store."""
        scenario = this_node().scenario
        tree = self.number
        own = self.address_of(tree)
        for index in range(RANKS, RANKS + scenario.sockets // 2):
            distance = 1 + index % (scenario.nodes - 1)
            server = (tree + distance) % scenario.nodes
            client = (tree - distance) % scenario.nodes
            yield (
                (own, _dialling_port(tree, index)),
                (self.address_of(server), _listening_port(server, index)),
            )
            yield (
                (own, _listening_port(tree, index)),
                (self.address_of(client), _dialling_port(client, index)),
            )
        store = (self.address_of(0), _STORE_PORT)
        for client, rank in itertools.product([tree] if tree else range(1, scenario.nodes), range(RANKS)):
            end = (self.address_of(client), _dialling_port(client, rank))
            yield (end, store) if tree else (store, end)

    def sockets(self) -> list[dict[str, str]]:
        """Return the sockets as a tree's metadata has them."""
        listening = [
            {"kind": "tcp", "state": "listening", "local": f"{host}:{port}", "remote": ""}
            for host, port in self.listeners()
        ]
        return listening + [
            {"kind": "tcp", "state": "established", "local": f"{host}:{port}", "remote": f"{peer}:{its_port}"}
            for (host, port), (peer, its_port) in self.connections()
        ]


class HollowProcess:
    """A pid of this node, which is also its start time."""

    waits = False

    def __init__(self) -> None:
        self.node = this_node()
        self.pid = pids.create(self.node.number)
        self.ended = threading.Event()
        processes[self.pid] = self

    def end(self, _signal: int = signal.SIGKILL) -> None:
        if processes.pop(self.pid, None):
            pids.remove(self.pid)
        self.ended.set()


class HollowTree(HollowProcess):
    """One pid stands for cw-init and the job's root. The ranks have the next ones."""

    def __init__(self, state: TreeState, log: Path, status: Path | None) -> None:
        super().__init__()
        self.state = state
        self.launched = LaunchedTree(self.pid, self.pid, pids.ROOT_PID)
        self.lease: Mapping[str, Any] | None = None
        self.container: Any = None
        self.former: Mapping[str, str] = {}
        """Where the job's former addresses lead."""
        self.runs = False
        trees = self.node.scenario.nodes
        address = node_address(self.node.number)
        self.ranks = {
            self.pid + 1 + rank: HollowRank(state.number, trees, rank, address) for rank in range(RANKS)
        }
        self.members = [SimpleNamespace(pid=pid) for pid in (self.pid, *self.ranks)]
        self.living = self.members
        self.root = self.members[0]
        self._log = log
        self._status = status

    def run(self) -> None:
        self.runs = True
        with self._log.open("a") as log:
            log.write("step 1\n")  # a recovery waits for the first step

    def end(self, number: int = signal.SIGKILL) -> None:
        if self._status and not self.ended.is_set():
            write_json(self._status, {"exit_code": 128 + number, "signal": number}, durable=False)
        timeline.note_resume(self)
        super().end()

    def size(self, *_: object) -> TreeSize:
        scenario = self.node.scenario
        sockets = scenario.sockets + RANKS * (1 if self.state.number else scenario.nodes - 1)
        return TreeSize(len(self.members), len(self.members), sockets, sockets, 0, (), 1 << 20, 0, 0)


def launch_job(
    _command: object, *, environment: Mapping[str, str], log: Path, status: Path, **_: object
) -> LaunchedTree:
    tree = HollowTree(TreeState(int(environment["NODE_RANK"])), log, status)
    tree.run()
    return tree.launched


def find(pid: int) -> Any:
    try:
        return processes[pid]
    except KeyError:
        raise ProcessGoneError(pid=pid) from None


def trees_here() -> list[HollowTree]:
    return [
        tree for tree in list(processes.values()) if isinstance(tree, HollowTree) and tree.node is this_node()
    ]


def answer_listeners(*_: object) -> dict[str, list[str]]:
    return {"listeners": [f"{host}:{port}" for tree in trees_here() for host, port in tree.state.listeners()]}


@cache
def init_barrier(nodes: int) -> Barrier:
    """Return the barrier of all hosts. The first call must come before they are forked."""
    return multiprocessing.get_context("fork").Barrier(nodes)


class HollowNcclRanks:
    """Stands in for `NcclRanks`. The job is paused while its ranks hold back their calls."""

    def __init__(self, members: Iterable[int]) -> None:
        wanted = set(members)
        self._tree = next((tree for tree in trees_here() if wanted & tree.ranks.keys()), None)
        self.pids = sorted(wanted & self._tree.ranks.keys()) if self._tree else []

    def send(self, command: str, values: Sequence[Mapping[str, object]] = ()) -> list[dict[str, Any]]:
        verb = command.partition(" ")[0]
        if self._tree and verb == "freeze":
            timeline.note_pause(self._tree)
        elif verb in ("thaw", "resume"):
            timeline.note_resume(self._tree)
        arguments = zip(self.pids, values or [{}] * len(self.pids), strict=True)
        return [self._tree.ranks[pid].obey(verb, own) | {"pid": pid} for pid, own in arguments]

    try_send = send

    def resume(self, _limit: object) -> list[object]:
        self.send("resume")
        node = this_node()
        if self.pids and node.is_coming_up:
            # NCCL's init is collective: it ends on no node before the last has begun it.
            init_barrier(node.scenario.nodes).wait(_INIT_SECONDS)
        return []

    def lease_renewed(self, _every: object) -> AbstractContextManager[None]:
        return nullcontext()

    def readdress(self, *_: object) -> None:
        pass


class _ReachableGroup(BootstrapGroup):
    def reachable_nics(self, targets: Mapping[str, object], timeout: object) -> list[str]:
        return list(targets)


def bootstrap_groups(statuses: Sequence[dict[str, Any]]) -> AbstractContextManager[list[BootstrapGroup]]:
    """Stands in for `bootstrap_paths.listening`. Every NIC works."""
    node = this_node()
    address = node_address(node.number)
    listeners = {nic: (addresses[0], 40000) for nic, addresses in {"": [address], **node.interfaces}.items()}
    return nullcontext(
        [_ReachableGroup(statuses, address, listeners, f"{node.number:016}")] if statuses else []
    )

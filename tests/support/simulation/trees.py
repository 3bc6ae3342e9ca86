"""Stand-ins for `snapshot/`: what criu, the guard and the lease guard do to one tree.

`tests/lab/test_simulation_stand_ins.py` holds them to the real ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from cw_snapshot.coordinator.node.lease_guard_start import FIRST_GRANT_TIMEOUT, NotGuardedError
from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.protocol.lease_renewals import Renewal
from cw_snapshot.coordinator.protocol.lease_rules import Lease
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.changes.rule import TreeFileChanges, no_changes
from cw_snapshot.snapshot.files.restore.comparison import FilesDifferError
from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.kernel.timing import PauseTimes
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.process.launch import LaunchedTree
from tests.support.simulation.job import Cause, Tree, job
from tests.support.simulation.network import UdpSocket, network
from tests.support.simulation.repository import backend
from tests.support.simulation.scheduler import ViolationError, scheduler
from tests.support.simulation.threads import Event

TREE_SIZE = TreeSize(1, 1, 3, 0, 10, (), 1 << 20, 0, 0)
_FIRST_ROUNDS = 0.25
_ROUNDS_A_TERM = 4
"""A real guard renews its lease ten times in a term. Fewer rounds are cheaper, and harder to survive."""


class CriuFailedError(CwError):
    """criu has failed, since {why}."""

    code = "simulated-criu"
    exit_code = ExitCode.ABORTED


def _work(name: str, tree: Tree | None, longest: float = 0.1) -> None:
    """Let some time pass in a step of criu's. It fails if the tree has ended meanwhile."""
    scheduler.call(name)
    scheduler.sleep(scheduler.random.uniform(0.005, longest))
    if tree and not tree.alive:
        raise CriuFailedError(why="the tree has ended")


def _when_the_worker_dies(repair: Callable[[], None]) -> None:
    """Start a tree's guard. Like the real one, it may be quicker or slower than the command."""
    seconds = 0.05 if scheduler.process.pid % 2 else 0.0001
    scheduler.process.at_exit.append(lambda: scheduler.after(seconds, repair))


def launch_job(
    _command: object, *, environment: Mapping[str, str], log: Path, status: Path, **_: object
) -> LaunchedTree:
    tree = Tree(job.incarnation("run"), int(environment["NODE_RANK"]), 0, log, status)
    tree.released = True
    tree.resume()
    return tree.launched


def find_tree(root: int) -> SimpleNamespace:
    """Stands in for `snapshot.kernel.tree.find`."""
    if root not in scheduler.processes:
        raise ProcessGoneError(pid=root)
    members = [SimpleNamespace(pid=root)]
    return SimpleNamespace(simulated=job.trees[root], members=members, living=members)


class _Pauser:
    """Pauses a running tree. Until it is dismissed, a guard resumes the tree if this process dies."""

    log = None

    def __init__(self, tree: SimpleNamespace, **_: object) -> None:
        self.tree = tree
        self.notes: list[Finding] = []
        self.times = PauseTimes()
        self._simulated: Tree = tree.simulated
        self._holds_tree = False

    def preflight(self, _: TreeSize) -> list[Finding]:
        return []

    def stream_files(self, _: object) -> None:
        pass

    def open(self) -> None:
        _work("open", self._simulated)
        _when_the_worker_dies(self.abort)

    def stop(self) -> None:
        self.times = PauseTimes(lease_renewals.now())
        self._holds_tree = True
        self._simulated.pause()
        _work("stop", self._simulated, 0.01)

    def unread_terminals(self) -> list[str]:
        return []

    def abort(self) -> None:
        if self._holds_tree:
            self._holds_tree = False
            self._simulated.resume()

    def end(self) -> None:
        pass


# -- takes ----------------------------------------------------------------------------------------


@dataclass
class Dump:
    """When a take has read a tree. The checks compare those of one snapshot."""

    tree: Tree
    step: int
    at: float
    restorable: bool
    resumed_at: float = float("inf")


dumps: dict[str, Dump] = {}
"""By the name of the take's part on a node."""


class TreeTake(_Pauser):
    gpu_bytes = 0
    large_file_bytes = 0
    extra_memory_bytes = 0
    container = None

    def __init__(self, tree: SimpleNamespace, *, name: str, **_: object) -> None:
        super().__init__(tree)
        self.without_shadow: list[str] = []
        self.plugin_stats: dict[str, object] = {}
        self.drain = SimpleNamespace(facts={"unheld": [], "addresses": []}, refuse_awaited=lambda _: None)
        self._name = name

    def skeleton(self) -> None:
        _work("skeleton", self._simulated)
        if not self._simulated.paused:
            raise ViolationError(f"P2: {self._simulated} is dumped while it runs")
        dumps[self._name] = Dump(self._simulated, self._simulated.step, scheduler.now, job.restorable)

    def shadow(self) -> None:
        _work("shadow", self._simulated, 0.02)

    def go(self) -> None:
        dumps[self._name].resumed_at = scheduler.now
        self.times.mark("went")
        self.abort()

    def dumped_sockets(self) -> list[dict[str, Any]]:
        return []

    def metadata(self) -> dict[str, Any]:
        dump = dumps[self._name]
        if not dump.restorable:
            self.notes.append(Finding(NOT_RESTORABLE, Severity.WARNING, "an input is still written", "", ""))
        return {"dump": self._name, "root": 2, "processes": [{"cmdline": ["train"]}], "sockets": []}

    def kill(self) -> None:
        scheduler.call("kill")
        self._simulated.end(Cause.TAKE)


# -- restores -------------------------------------------------------------------------------------


class _Builder:
    """Makes a tree. Until it is released, the tree dies with this process."""

    log = None

    def __init__(self, *, log: Path, status: Path, number: int, **_: object) -> None:
        self.notes: list[str] = []
        self.launched: LaunchedTree | None = None
        self._files = log, status
        self._number = number
        self._simulated: Tree | None = None

    def _build(self, like: Tree | Dump, incarnation: Any) -> None:
        _work("skeleton", None, 0.5)
        self._simulated = Tree(incarnation, self._number, like.step, *self._files)
        self.launched = self._simulated.launched
        _when_the_worker_dies(lambda: self._simulated.released or self.abort())

    def reset(self, _: object) -> None:
        pass

    def abort(self) -> None:
        if self._simulated:
            self._simulated.end(Cause.UNDO)

    def end(self) -> None:
        pass


class TreeRestore(_Builder):
    owner = 0
    uses_log = True
    on_rewind: Callable[[], None]
    """Is told when a restore changes the job's files."""

    def __init__(self, metadata: Mapping[str, Any], *, name: str, **options: Any) -> None:
        super().__init__(**options)
        self._metadata = metadata
        self._operation = name.partition(".")[0]

    def plan(self, *_: object) -> tuple[list[Finding], list[object]]:
        _work("plan", None)
        if not dumps[self._metadata["dump"]].restorable:
            raise FilesDifferError(count=1, evidence=["an input has changed"])
        if scheduler.process.machine.name in job.unfit_nodes:
            raise FilesDifferError(count=1, evidence=["an input is missing"])
        return [], []

    def renew_time_budget(self, _began: float) -> None:
        """No job here has one."""

    def file_changes(self) -> TreeFileChanges:
        return no_changes()

    rewinds = ()

    def later_files(self, *_: object) -> SimpleNamespace:
        moves = SimpleNamespace(finish=lambda **_: [])
        return SimpleNamespace(
            inodes_aside=lambda **_: [],
            put_back=list,
            search=lambda *_, **__: None,
            entries=[],
            unfinished=[],
            moves=moves,
        )

    def image_sinks(self, _: object) -> dict[str, object]:
        return {}

    sinks = dict

    def prepare(self, *_: object) -> None:
        if self._metadata["pages"] not in backend.objects:
            raise ViolationError("P7: the job's files are rewound for a snapshot that lacks a chunk")
        TreeRestore.on_rewind()

    def skeleton(self) -> None:
        self._build(dumps[self._metadata["dump"]], job.incarnation(self._operation))

    def unlock(self) -> None:
        pass

    def fill(self) -> None:
        _work("fill", self._simulated)

    def go(self) -> int:
        _work("go", self._simulated, 0.01)
        self._simulated.resume()
        return self.launched.init

    def release(self) -> None:
        self._simulated.released = True


# -- migrations -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class PausedTree:
    top: int

    @classmethod
    def from_json(cls, document: Mapping[str, int]) -> PausedTree:
        return cls(document["top"])

    def to_json(self) -> dict[str, int]:
        return {"top": self.top}

    def intact(self) -> bool:
        return job.trees[self.top].alive and job.trees[self.top].paused

    def unlock(self) -> None:
        scheduler.call("unlock")

    def resume(self) -> None:
        job.trees[self.top].migrating = False
        job.trees[self.top].resume()

    def commit_files(self) -> None:
        pass

    def discard(self, **_: object) -> None:
        job.trees[self.top].end(Cause.MIGRATED)


class PausedPeer(_Pauser):
    def check(self, _: object) -> None:
        _work("check", self._simulated, 0.01)

    def paused_tree(self) -> PausedTree:
        return PausedTree(self._simulated.process.pid)

    def dismiss_guard(self) -> None:
        scheduler.call("dismiss guard")
        self._holds_tree = False
        self._simulated.migrating = True


class MigrationSource(PausedPeer):
    gpus = None

    def __init__(self, tree: SimpleNamespace, **_: object) -> None:
        super().__init__(tree)
        self.connections = SimpleNamespace(facts={"unheld": [], "addresses": []})
        self.stats = {"ahead_bytes": 0, "changed_bytes": 0, "ahead_pause_seconds": 0.0}

    def preflight(self, _: TreeSize) -> list[Finding]:
        refusal = Finding("not-movable", Severity.REFUSAL, "the tree can't be migrated live", "", "")
        return [] if job.migratable else [refusal]

    def requirements(self, **_: object) -> dict[str, Any]:
        return {"bytes": TREE_SIZE.private_bytes, "sockets": []}

    def pre_copy(self, sender: PageSender, _: object) -> None:
        sender.tree = self._simulated
        _work("pre-copy", self._simulated, 2)

    def sample_changes(self, _: object) -> int:
        return 0

    def changed_bytes(self) -> int:
        return 0

    def skeleton(self) -> list[object]:
        _work("skeleton", self._simulated)
        return []

    def drain(self) -> None:
        _work("drain", self._simulated)


class MigrationTarget(_Builder):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.gpus = SimpleNamespace(prepare=lambda _: None, release=None, restore_seconds=0.0)
        self.stats = {"adopted_bytes": 0, "poured_bytes": 0}
        self._sender: PageSender | None = None

    def receive(self, sender: PageSender) -> None:
        self._sender = sender

    def fail(self, _: Exception) -> None:
        pass

    def _receive_pages(self) -> Tree:
        _work("receive", None, 0.3)
        source = self._sender.process
        if not (
            source.alive and self._sender.tree and network.connects(source.machine, scheduler.process.machine)
        ):
            raise CriuFailedError(why="the source's pages do not arrive")
        return self._sender.tree

    def pre_copy(self) -> None:
        source = self._receive_pages()
        self._build(source, source.incarnation)

    def open(self) -> None:
        _work("open", self._simulated)

    def rebuild(self, _: object) -> None:
        self._simulated.step = self._receive_pages().step

    def paused_tree(self) -> PausedTree:
        return PausedTree(self.launched.init)

    def dismiss_guard(self) -> None:
        scheduler.call("dismiss guard")
        self._simulated.released = True
        self._simulated.migrating = True

    def undo_container_files(self) -> None:
        pass


class PageSender:
    """Stands in for `PageStreamSender`. Its port is its worker's pid."""

    wire_bytes = 0

    def __init__(self, *_: object) -> None:
        self.process = scheduler.process
        self.port = self.process.pid
        self.ports: dict[str, int] = {}
        self.notes: list[str] = []
        self.tree: Tree | None = None
        self.connected = Event()
        self._error: Exception | None = None
        self.process.private[PageSender] = self

    def accept(self, limit: Any) -> None:
        if not self.connected.wait(limit.total_seconds()) or self._error:
            raise self._error or CriuFailedError(why="the destination does not connect")

    def probe(self) -> float:
        return 1e9

    def fail(self, error: Exception) -> None:
        self._error = error
        self.connected.set()


class PageReceiver:
    def __init__(self, _host: str, take_in: Callable[[PageSender], None], _failed: object) -> None:
        self.notes: list[str] = []
        self._take_in = take_in

    def connect(self, port: int, *_: object) -> None:
        if port not in scheduler.processes:
            raise CriuFailedError(why="the source does not listen")
        sender = scheduler.processes[port].private[PageSender]
        sender.connected.set()
        self._take_in(sender)

    def fail(self, _: Exception) -> None:
        pass


class TreeRoutes:
    """The simulated job has no sockets."""

    notes = ()

    def __init__(self, *_: object) -> None:
        pass

    prepare = fence = switch = complete = cancel = __init__

    def read_former(self) -> dict[str, str]:
        return {}


# -- leases ---------------------------------------------------------------------------------------


class LeaseGuard:
    """Stands in for `LeaseGuardProcess` and its program. The datagrams and the rules are the real ones."""

    def __init__(self, lease: Mapping[str, Any], node: str, _store: object, tree: int, init: int, _log: Path):
        self.document = lease
        self.lease = Lease(**lease)
        self.granted: dict[str, float] = {}
        """By witness: when the last request that it has granted was sent."""
        self._tree = job.trees[init]
        self._request = Renewal(
            self.lease.job, self.lease.serial, scheduler.random.randbytes(8).hex(), tree, node, "", 0
        )
        self._socket = UdpSocket(self._tree.machine, self._receive)
        self._gives_up_at = scheduler.now + FIRST_GRANT_TIMEOUT.total_seconds()
        self._decided = Event()
        self._ask()

    def confirm(self) -> None:
        self._decided.wait()
        if self._tree.guard is not self:
            raise NotGuardedError(tree=self._tree.number, job=self.lease.job, why="no majority grants it")

    def _seconds_left(self) -> float:
        return self.lease.deadline(self.granted) - (scheduler.now - self._tree.machine.booted)

    def _ask(self) -> None:
        is_attached = self._tree.guard is self
        if not self._tree.alive or not (is_attached or scheduler.now < self._gives_up_at):
            self._decided.set()
            return
        for witness, address in self.lease.witnesses.items():
            request = self._request._replace(witness=witness, sent=scheduler.now - self._tree.machine.booted)
            self._socket.sendto(
                request.signed(lease_renewals.ASK, self.lease.key), network.machine_at(address)
            )
        scheduler.after(self.lease.term / _ROUNDS_A_TERM if is_attached else _FIRST_ROUNDS, self._ask)

    def _receive(self, arrived: tuple[bytes, UdpSocket]) -> None:
        grant = lease_renewals.verify_renewal(arrived[0], lease_renewals.GRANT, lambda _: self.lease.key)
        self.granted[grant.witness] = max(grant.sent, self.granted.get(grant.witness, 0))
        if not self._decided.is_set() and self._seconds_left() > self.lease.term / 2:
            self._tree.guard = self
            self._decided.set()
            self._watch_deadline()

    def _watch_deadline(self) -> None:
        if self._seconds_left() <= 0:
            self._tree.end(Cause.LEASE)
        elif self._tree.alive:
            scheduler.after(self._seconds_left() + 1e-6, self._watch_deadline)


def lease_of(_store: object, record: Any) -> Mapping[str, Any] | None:
    guard = job.trees[record.init].guard
    return guard.document if guard else None

"""Moves within the test's own process, between two network namespaces."""

from __future__ import annotations

import ctypes
import json
import os
import secrets
import subprocess
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs, restore_limits, take_limits
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES, BatchPacker
from cw_snapshot.snapshot.migration.source import MigrationSource
from cw_snapshot.snapshot.migration.target import MigrationTarget
from cw_snapshot.snapshot.process.launch import host_pid, kill_tree, launch_job
from tests.support.engine import eventually

SIZE = DeadlineInputs(1000, 20 << 30)
LIMITS = take_limits(SIZE, timedelta(seconds=60), stop=False)
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None)


@contextmanager
def on(node: int | None) -> Iterator[None]:
    """Put this thread into a network namespace; None makes a new one."""
    with Path("/proc/thread-self/ns/net").open() as home:
        assert not (_libc.unshare(_CLONE_NEWNET) if node is None else _libc.setns(node, _CLONE_NEWNET))
        try:
            yield
        finally:
            assert not _libc.setns(home.fileno(), _CLONE_NEWNET)


class Job:
    """A job on the node `here`, with a spare node `there`."""

    def __init__(self, folder: Path, command: Sequence[str], criu: Criu, cleanup: ExitStack) -> None:
        self.folder, self.criu, self.cleanup, self.log = folder, criu, cleanup, folder / "log"
        self.here, self.there = self._node(), self._node()
        (folder / "requests").touch()
        with on(self.here):
            launched = launch_job(
                command, environment=os.environ, folder=folder, log=self.log, status=self.status()
            )
        cleanup.callback(kill_tree, launched)
        self.root = host_pid(launched.init, launched.command)

    def status(self) -> Path:
        """Each cw-init locks the folder of its status."""
        return Path(self.cleanup.enter_context(TemporaryDirectory()), "status")

    def _node(self) -> int:
        with on(None):
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            node = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.cleanup.callback(os.close, node)
        return node

    def ask(self, request: str) -> str:
        """See tests/support/jobs/mover.py."""
        before = len(self.log.read_text())
        with (self.folder / "requests").open("a") as requests:
            requests.write(f"{request}\n")
        return str(eventually(request, lambda: self.log.read_text()[before:], 30))

    def tables(self) -> str:
        found = ""
        for node in (self.here, self.there):
            with on(node):
                found += subprocess.check_output(["nft", "list", "tables"], text=True)
        return found


class Move:
    """Both ends of a move, and the carrier between them, which delivers in reverse order."""

    def __init__(self, job: Job, *, pre_copies: bool = True) -> None:
        self.job, name = job, secrets.token_hex(4)
        self.link, self._sending = threading.Event(), threading.Event()
        self.link.set()
        self.departure = MigrationSource(
            tree.find(job.root), criu=job.criu, name=f"{name}-from", limits=LIMITS, pre_copies=pre_copies
        )
        self.arrival = MigrationTarget(
            criu=job.criu,
            name=f"{name}-to",
            log=job.log,
            status=job.status(),
            limits=restore_limits(SIZE),
            pre_copies=pre_copies,
        )
        job.cleanup.callback(self.abort)

    batch_bytes = BATCH_BYTES

    def send(self, parcels: Iterable[BatchPacker], *, urgent: bool = False) -> None:
        self._sending.set()
        buffer = memoryview(bytearray(BATCH_BYTES))
        for pack in reversed(list(parcels)):
            assert urgent or self.link.wait()
            self.arrival.receive(buffer[: pack(buffer)])

    def ahead(self) -> None:
        def depart() -> None:
            try:
                self.departure.pre_copy(self)
            except Exception as error:
                self.arrival.fail(error)
            self._sending.set()

        # Both ends look at /proc/PID, which shows the main thread's namespace.
        with ThreadPoolExecutor() as pool:
            with on(self.job.here):
                pool.submit(depart)
                self._sending.wait()
            with on(self.job.there):
                self.arrival.pre_copy()

    def skeleton(self) -> None:
        with on(self.job.there):
            self.arrival.open()
        with on(self.job.here):
            self.departure.open()
            self.departure.stop()
            self.departure.skeleton()

    def park(self) -> tuple[PausedTree, PausedTree]:
        with on(self.job.there):
            self.arrival.rebuild()
        self.departure.drain()
        ends = (self.departure, self.arrival)
        old, new = (PausedTree.from_json(json.loads(json.dumps(end.paused_tree().to_json()))) for end in ends)
        for end in ends:
            end.dismiss_guard()
        return old, new

    def settle(self, winner: PausedTree, loser: PausedTree) -> None:
        job = self.job
        assert winner.intact() and loser.intact()
        if winner.processes[0].pid != job.root:
            job.root, job.here, job.there = winner.processes[0].pid, job.there, job.here
        for _ in range(2):
            with on(job.here):
                winner.unlock()
                winner.resume()
                winner.commit_files()
            with on(job.there):
                loser.discard()
        self.departure.end()
        self.arrival.end()

    def abort(self) -> None:
        with on(self.job.here):
            self.departure.abort()
        with on(self.job.there):
            self.arrival.abort()
        self.link.set()

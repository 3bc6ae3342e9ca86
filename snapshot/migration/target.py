"""The target's side of a live migration: receiving a tree and restoring it
(docs/internals/migrating-a-tree.md).

The network's threads pass all that arrives to `MigrationTarget.receive`. It writes pages at once, through a
`PageStaging`, which can hold them until their processes exist. It leaves control messages for the thread that
runs the phases, which waits for them in this order:

    pre_copy   FIRST_SKELETON   a dump that is never restored: check its files, start criu, accept pages
               FIRST_SHARES     which pages forked processes share; it ends the pre-copy
    rebuild    LAST_SKELETON    the dump of the pause: put the files in place, and restore the processes
               RUNS             which pages each process has in the end; all pages have arrived

The tree then stays paused until the migration commits or aborts (paused_tree.py).
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu.binary import LOG_LEVEL, Criu
from cw_snapshot.snapshot.files.container.arrived_streams import ArrivedStreams
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.kernel.timing import RestoreLimits
from cw_snapshot.snapshot.memory.staging.page_staging import PageStaging
from cw_snapshot.snapshot.migration import file_changes
from cw_snapshot.snapshot.migration.batches import (
    BatchDecoder,
    BatchKind,
    ControlMessage,
    FileBatch,
    PageBatch,
    unpack_runs,
)
from cw_snapshot.snapshot.migration.gpu_target import TargetGpus
from cw_snapshot.snapshot.migration.image_bundle import ImageBundle
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.migration.target_files import TargetFiles
from cw_snapshot.snapshot.migration.target_restore import TargetRestore
from cw_snapshot.snapshot.network import lock
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.process.launch import LaunchedTree
from cw_snapshot.snapshot.restore.target import ContainerTarget
from cw_snapshot.snapshot.tree_metadata import (
    TreeMetadata,
)


class TargetStoppedWaitingError(CwError):
    """The migration's target node stopped waiting for the job's data: {why}.

    Fix: check the link between the nodes and the logs of their agents, then try again.
    """

    code = "arrival-ended"
    exit_code = ExitCode.ABORTED


class MigrationTarget:
    """Receives and restores one tree that migrates to this node. The parameters are those of a `TreeRestore`.

    Any thread may call :meth:`receive` and :meth:`fail`. One thread calls the other methods in the order they
    are defined; :meth:`abort` undoes everything before :meth:`dismiss_guard`.

    :param pre_copies: False if the source sends one skeleton only. Nothing is then made before
        :meth:`rebuild`, and no page is accepted before its process exists, so none waits in our memory.
    :param container: where a tree that runs in a container goes. It has no pre-copy, whose pages would not
        be charged to that container.
    """

    _paused: PausedTree

    def __init__(
        self,
        *,
        criu: Criu,
        name: str,
        log: Path,
        status: Path,
        limits: RestoreLimits,
        guard_log: Path = Path(os.devnull),
        log_level: int = LOG_LEVEL,
        addresses: AddressMap | None = None,
        until: int | None = None,
        user: str | None = None,
        trust: bool = False,
        number: int = 0,
        pre_copies: bool = True,
        container: ContainerTarget | None = None,
        builds: Path | None = None,
    ) -> None:
        self._pre_copies = pre_copies and container is None
        self._into = container.placeholder if container else None
        self._create_restore = partial(
            TargetRestore,
            criu=file_changes.SocketDivertingCriu(**asdict(criu)),
            name=name,
            log=log,
            status=status,
            limits=limits,
            guard_log=guard_log,
            log_level=log_level,
            addresses=addresses,
            until=until,
            user=user,
            trust=trust,
            number=number,
            table=lock.migration_table(name),
            into=self._into,
            builds=builds,
        )
        self._limits = limits
        self.gpus = TargetGpus(guard_log, container.root if container else ROOT)
        self._files = TargetFiles(str(log), container.root if container else ROOT)
        if container and isinstance(container.root, ContainerRoot):
            self._files.arrived = ArrivedStreams(container.root)
        self._decoder = BatchDecoder()
        self._restore: TargetRestore | None = None
        self._condition = threading.Condition()
        """Guards the next four attributes, and wakes the threads that wait for them."""
        self._staging: PageStaging | None = None
        """None until pages can be accepted."""
        self._writers = 0
        self._messages: dict[BatchKind, ControlMessage] = {}
        self._error: BaseException | None = None
        self.metadata: TreeMetadata
        """The tree's metadata from the latest dump, once one has arrived."""
        # The bytes that the processes took over from criu's memory ("adopted"), and those copied into them
        # ("poured").
        self.stats = {"adopted_bytes": 0, "poured_bytes": 0}

    @property
    def launched(self) -> LaunchedTree | None:
        """The pid and other details of the cw-init that was started on this node as the parent of the
        arriving tree; None before :meth:`pre_copy`, and without a pre-copy before :meth:`rebuild`.
        """
        return self._restore.launched if self._restore else None

    @property
    def root(self) -> int:
        """The pid of the tree's root process in its own pid namespace, known after :meth:`pre_copy`."""
        return self.metadata["root"]

    @property
    def log(self) -> Path | None:
        """The path of the restoring criu's log. The file exists until :meth:`end`."""
        return self._restore.log if self._restore else None

    @property
    def notes(self) -> list[str]:
        return self._restore.notes if self._restore else []

    def receive(self, batch: memoryview) -> None:
        """Process one batch of pages or control data from the source; its buffer may be reused afterwards.
        For pages, this blocks until :meth:`pre_copy` has started criu or, without a pre-copy, until
        :meth:`rebuild` has made the processes.
        """
        with self._recording_failure():
            self._raise_if_failed()
            decoded = self._decoder.unpack(batch)
            if isinstance(decoded, PageBatch):
                with self._writing_pages() as staging:
                    if decoded.pieces:
                        assert self._restore is not None
                        self._restore.tuning.write(decoded.ns_pid, staging.write, decoded.pieces)
            elif isinstance(decoded, FileBatch):
                self._files.receive(decoded)
            elif decoded is not None:
                if decoded.kind in (BatchKind.FIRST_SHARES, BatchKind.LAST_SHARES):
                    with self._writing_pages() as staging:
                        for (ns_pid, ancestor), runs in zip(decoded.document, decoded.parts, strict=True):
                            staging.share(ns_pid, ancestor, unpack_runs(runs))
                with self._condition:
                    self._messages[decoded.kind] = decoded
                    self._condition.notify_all()

    def fail(self, error: BaseException) -> None:
        """Make every wait for the source, now or later, raise `error`."""
        with self._condition:
            self._error = self._error or error
            self._condition.notify_all()

    def pre_copy(self) -> None:
        """Check the tree's files, start criu, and wait until the pre-copy has arrived or :meth:`fail` is
        called. Without `pre_copies`, do nothing.
        """
        if self._pre_copies:
            with self._recording_failure():
                restore = self._load(BatchKind.FIRST_SKELETON, limit=None)
                self._accept_pages(restore.start())
                self._await(BatchKind.FIRST_SHARES, limit=None)

    def _load(self, kind: BatchKind, limit: timedelta | None) -> TargetRestore:
        """Wait for a skeleton, and check the files that it names."""
        bundle = ImageBundle.from_message(self._await(kind, limit))
        self.metadata = bundle.metadata
        first = self._restore is None
        if self._restore is None:
            self._restore = self._create_restore(bundle.metadata)
            self._restore.into = self._into
            self._restore.image_sinks({})  # only to create the work folder and start the guard
        else:
            self._restore.discard_images(bundle.metadata)
        self._restore.load(bundle, self._files, running=kind is BatchKind.FIRST_SKELETON, first=first)
        return self._restore

    def _accept_pages(self, staging: PageStaging) -> None:
        with self._condition:
            self._staging = staging
            self._condition.notify_all()

    def open(self) -> None:
        """Load the code that blocks connections with nftables while the job still runs, so that loading it
        does not lengthen the pause.
        """
        self._raise_if_failed()
        lock.preload()

    def rebuild(self, record: Callable[[PausedTree], None] = lambda _: None) -> None:
        """Restore the skeleton that was dumped in the pause, and complete the tree's memory. The tree stays
        stopped, and the packets of its connections are dropped.

        :param record: called to save a list of the files and sockets that we create, so that
            :meth:`PausedTree.undo_file_changes` can remove them if we die. The guard removes no files.
        """
        with self._recording_failure():
            restore = self._load(BatchKind.LAST_SKELETON, self._limits.skeleton)
            restore.prepare_reversibly(self._files, record)
            restore.skeleton()
            staging = self._staging
            if staging is None:  # there was no pre-copy
                staging = restore.write_directly()
                self._accept_pages(staging)
            runs = self._await(BatchKind.RUNS, limit=None)  # the source limits the pause
            restore.fill(dict(zip(runs.document, map(unpack_runs, runs.parts), strict=True)))
            self._paused = restore.detach_paused(self.gpus)
        self.stats.update(adopted_bytes=staging.adopted_bytes, poured_bytes=staging.poured_bytes)

    def reset(self, connections: Iterable[Sequence[int]]) -> None:
        """Abort, with a TCP reset, those of the restored tree's connections that have these (local port,
        remote port) pairs. It is meant for connections whose other end is outside the job.
        """
        assert self._restore is not None, "pre_copy() comes first"
        self._restore.reset(connections)

    def paused_tree(self) -> PausedTree:
        """Return a record of the restored, stopped tree, from which any process of this node can resume or
        kill it.

        :raises TreeDisturbedError: one of the tree's processes has run or exited since it was restored.
        """
        return self._paused.verified()

    def dismiss_guard(self) -> None:
        """Tell the guard not to kill the restored tree, so that it stays paused even if our process dies,
        until the migration is committed or aborted.

        :raises GuardTookOverError: the guard has killed the tree already.
        """
        assert self._restore is not None, "pre_copy() comes first"
        self.gpus.dismiss()
        self._restore.dismiss_guard()

    def undo_container_files(self) -> None:
        """After an abort that has followed :meth:`dismiss_guard`, take the files of the old container out of
        the new one again. Call it once the tree is discarded.
        """
        if self._into and self._restore:
            self._restore.undo_container_files()

    def end(self) -> None:
        """Remove the migration's temporary files. The tree stays as it is, and so does the nftables table
        that blocks its connections.
        """
        self._stop_receiving()
        if self._restore is not None:
            self._restore.end()

    def abort(self) -> None:
        """Remove the restored tree and everything that was received."""
        self._stop_receiving()
        if self._restore is not None:
            self._restore.abort()

    def _stop_receiving(self) -> None:
        self.gpus.end()  # first: a process can't exit while our GPU helper is attached to its threads
        self.fail(TargetStoppedWaitingError(why="the migration is over"))
        with self._condition:
            self._condition.wait_for(lambda: not self._writers, self._limits.go.total_seconds())
        if self._files.arrived:
            self._files.arrived.close()

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error

    @contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.fail(error)
            raise

    @contextmanager
    def _writing_pages(self) -> Iterator[PageStaging]:
        """Wait until pages can be accepted, and count the caller as a writer for the length of the block."""
        with self._condition:
            self._condition.wait_for(lambda: self._staging is not None or self._error is not None)
            self._raise_if_failed()
            assert self._staging is not None
            self._writers += 1
        try:
            yield self._staging
        finally:
            with self._condition:
                self._writers -= 1
                if self._error is not None:
                    self._condition.notify_all()

    def _await(self, kind: BatchKind, limit: timedelta | None) -> ControlMessage:
        seconds = None if limit is None else limit.total_seconds()
        with self._condition:
            if not self._condition.wait_for(
                lambda: kind in self._messages or self._error is not None, seconds
            ):
                raise TargetStoppedWaitingError(why=f"the source sent nothing for {seconds:.0f} s")
            self._raise_if_failed()
            return self._messages.pop(kind)

"""The source's side of a live migration: pre-copying, pausing and sending a tree
(docs/internals/migrating-a-tree.md).

The tree is dumped twice (dumps.py). The dump `_first` makes shadows, from which the pre-copy is sent while
the job runs. The dump `_last` is made in the pause, and only what has changed since is sent then. A tree in a
container or with GPUs has no pre-copy: all its pages count as changed.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.criu.binary import LOG_LEVEL, Criu
from cw_snapshot.snapshot.files.libraries.budget import BUDGET
from cw_snapshot.snapshot.files.special import event_losses
from cw_snapshot.snapshot.findings import LEFT_BEHIND, LOSS, Finding, Severity
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.process_info import gather
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.kernel.timing import TakeLimits
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.memory.page_file import MemoryUnreadableError
from cw_snapshot.snapshot.memory.shadows.keeper import ShadowDiedError
from cw_snapshot.snapshot.memory.shadows.vm_flags import MappingChangedError
from cw_snapshot.snapshot.migration import container_requirements, dirty_pages, requirements
from cw_snapshot.snapshot.migration.address_space import AddressSpace
from cw_snapshot.snapshot.migration.batches import BatchKind
from cw_snapshot.snapshot.migration.dirty_pages import CopyRound, PreCopyBaseline
from cw_snapshot.snapshot.migration.dumps import FinalDump, PreCopyDump
from cw_snapshot.snapshot.migration.gpu_dump import GpuFinalDump
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.migration.requirement_types import TreeRequirements
from cw_snapshot.snapshot.migration.sender import PageSender
from cw_snapshot.snapshot.migration.transfer import CountingSender, FileSender, PauseTransfer, SourceStatsJson
from cw_snapshot.snapshot.network import lock
from cw_snapshot.snapshot.preflight.job.job_checks import GPU_CODE
from cw_snapshot.snapshot.preflight.job.shadow_budget import ShadowBudget
from cw_snapshot.snapshot.preflight.prediction import tree_size
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import LiveSocketJson

_T = TypeVar("_T")


class CopyLostError(CwError):
    """The job's memory could not be copied: {why}. The job keeps running where it was.

    Fix: try again. If memory ran short, free memory on the source node: a migration keeps a second copy of
    each page that the job changes meanwhile. Or move the job with `take --stop`, followed by `restore
    --nodes`; these commands need no extra memory.
    """

    code = "copy-lost"
    exit_code = ExitCode.ABORTED


class MappingMissedError(CwError):
    """A memory mapping of the job changed just before the pause, so the migration could not copy that mapping
    correctly. The job keeps running where it was.

    Fix: move the job with `take --stop`, followed by `restore --nodes`.
    """

    code = "mapping-missed"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


class SendingTooSlowError(CwError):
    """The memory that the job had changed did not reach the target node within {seconds:.1f} s of pause; the
    job keeps running where it was.

    Fix: check the link between the nodes, or raise `--max-pause`.
    """

    code = "sending-too-slow"
    exit_code = ExitCode.ABORTED


def _refusing_loss(finding: Finding) -> Finding:
    """Turn a take's warning about lost state into a refusal, since a migration ends the original."""
    if finding.variant != LOSS:
        return finding
    if finding.code == LEFT_BEHIND:
        what = "the job has more temporary files than a live migration brings along"
        fix = "add --or-restart, since a snapshot has room for more; or --force, if the job can do without"
        finding = replace(finding, what=what, fix=fix)
    return replace(finding, severity=Severity.REFUSAL)


class MigrationSource:
    """Sends one tree from this node to a migration's target. The parameters mean the same as those of
    `TreeTake`, which takes one tree.

    Call the methods in the order they are defined. Until :meth:`dismiss_guard` is called, :meth:`abort`
    undoes all that was done.

    :param pre_copies: False for one dump and no shadows: all pages are then sent from the stopped processes.
        The target must be told the same.
    :param gpu: the tree may use GPUs. It has no pre-copy then, since criu can't dump it while it has them.
    """

    _sender: CountingSender
    _transfer: PauseTransfer
    _all_sent: Future[None]
    _paused: PausedTree

    def __init__(
        self,
        tree: Tree,
        *,
        criu: Criu,
        name: str,
        limits: TakeLimits,
        guard_log: Path = Path(os.devnull),
        log_level: int = LOG_LEVEL,
        library_bytes: int = BUDGET,
        pre_copies: bool = True,
        gpu: bool = False,
    ) -> None:
        self._criu = criu
        self._library_bytes = library_bytes
        self._first = PreCopyDump(
            tree,
            criu=criu,
            name=f"{name}-ahead",
            limits=limits,
            guard_log=guard_log,
            log_level=log_level,
            library_bytes=library_bytes,
        )
        # The pages of a pre-copy would not be charged to the new container.
        self._pre_copies = pre_copies and not gpu and self._first.container is None
        # criu lets the tasks go by itself after `hold`, which must not happen while we may still read pages.
        # So `hold` matches the guard's last deadline (process/guard.py): the longest pause, plus time for an
        # abort, which is twice what criu gets to abort cleanly (`give_up`).
        final_limits = replace(limits, hold=(limits.pause or limits.hold) + 2 * limits.give_up)
        dump_class = GpuFinalDump if gpu else FinalDump
        self._last = dump_class(
            tree,
            criu=criu,
            name=name,
            limits=final_limits,
            guard_log=guard_log,
            log_level=log_level,
            alone=False,
            library_bytes=library_bytes,
        )
        self.gpus = self._last if isinstance(self._last, GpuTreeTake) else None
        """With `gpu`: call its `prepare`, `lock` and `hold` between :meth:`pre_copy` and :meth:`open`."""
        self._baseline = PreCopyBaseline({})
        self._ended = threading.Event()
        """Whether :meth:`end` or :meth:`abort` was called. The background threads then stop sending."""
        self._tmpdirs: list[str] = []
        self._preflight_warnings: list[Finding] = []
        """The warnings about temporary files that preflight has given already."""
        # These three belong to the final dump, which fills them in as it proceeds.
        self.times = self._last.times
        self.connections = self._last.drain
        self.unread_terminals = self._last.unread_terminals
        self.stats: SourceStatsJson = {"ahead_bytes": 0, "changed_bytes": 0, "ahead_pause_seconds": 0.0}

    @property
    def log(self) -> Path | None:
        """The path of criu's log of the migration's latest dump; None if there is none yet, or :meth:`end`
        has removed it.
        """
        return next((log for log in (self._last.log, self._first.log) if log and log.exists()), None)

    @property
    def notes(self) -> list[Finding]:
        what = "a process could not be forked for the pre-copy, so its memory was sent during the pause"
        return [
            *(note for note in self._last.notes if note not in self._preflight_warnings),
            *(Finding("no-shadow", Severity.WARNING, what, why) for why in self._first.without_shadow),
        ]

    def _tree_now(self) -> Tree:
        return trees.find(self._last.tree.root.pid)

    def preflight(self, job: TreeSize) -> list[Finding]:
        """Inspect the tree and return the findings about it. Nothing is changed."""
        what = "the job uses GPUs, and a live migration of GPU jobs must be requested explicitly"
        fix = "add --gpu"
        if self._first.container is None:  # --or-restart can't restart containers
            fix += "; or add --or-restart --gpu to snapshot, stop and restore the job instead"
        dump = self._first if self._pre_copies else self._last
        findings = dump.preflight(job)
        with suppress(ProcessGoneError):  # the findings say why
            temporary = dump.survey_files()
            self._tmpdirs = temporary.tmpdirs
            self._preflight_warnings = temporary.findings
            findings += self._preflight_warnings
        findings += event_losses.predicted(dump.tree.living)
        findings = list(map(_refusing_loss, findings))
        if self._pre_copies:
            findings += ShadowBudget(self._first.tree, job, 0).migration_findings()
        return [
            replace(finding, what=what, fix=fix) if finding.code == GPU_CODE else finding
            for finding in findings
        ]

    def requirements(self, *, plan_only: bool = False) -> TreeRequirements:
        """Return what the tree needs of a target node, as JSON. Call it after :meth:`preflight`.

        The processes are described first; a container and GPUs then add their needs. GPU memory passes
        through host memory, so it counts both in `bytes`, which the target node must have free, and in
        `charged_bytes`, which must fit into the new container's memory limit.

        :param plan_only: no pre-copy will follow, which would compare the tree's files.
        """
        # A pre-copy compares the files that the job reads. Without one they are described here.
        # describe_tree() describes them if it gets the root folder, and leaves them out if it gets None.
        pre_copy_follows = self._pre_copies and not plan_only
        root = None if pre_copy_follows else self._last._root_dir
        tree = self._tree_now()
        container = self._last.container
        library_bytes = 0 if container else self._library_bytes
        required = requirements.describe_tree(
            tree, self._criu, library_bytes, files_below=root, tmpdirs=self._tmpdirs
        )
        if container:
            required = container_requirements.with_container(
                required, container, gather(tree), tree_size.read(tree, 0)
            )
            # Mapped files are either compared as files that the job reads, or travel with the container.
            required = {**required, **self._last.expected_files(), "mapped": []}
            required["platform"].pop("container", None)  # that is the agent's container, not the job's
            required["charged_bytes"] += self.gpus.gpu_bytes if self.gpus else 0
        if isinstance(self._last, GpuTreeTake):  # the same test as `if self.gpus`
            required = {**required, **self._last.gpu_requirements()}
            required["bytes"] += self._last.gpu_bytes
        return required

    def whole_bytes(self, job: TreeSize) -> int:
        """Return the bytes of private memory, GPU memory and container's files that are sent in the pause
        without a pre-copy. Call it after :meth:`preflight`, and after :meth:`pre_copy` if that is called.
        """
        changes = self._last.expected_files().get("changes")
        file_bytes = int(changes["bytes"]) if changes else 0
        return (
            container_requirements.unshared_bytes(job)
            + file_bytes
            + (self.gpus.gpu_bytes if self.gpus else 0)
        )

    def sample_changes(self, window: timedelta) -> int:
        """Estimate how many bytes of memory change within `window`, without stopping the job."""
        return dirty_pages.estimate_dirty_bytes(self._tree_now(), window)

    def pre_copy(self, sender: PageSender, progress: Callable[[int, int], None] = lambda *_: None) -> None:
        """Pause the tree briefly to make shadows, as a take does, then send all its memory while it runs.
        Without `pre_copies`, only keep other operations off the tree, and send its container's files at rest.

        :param progress: called from the sender's threads with the bytes done and their total.
        """
        self._sender = CountingSender(sender, self.stats, self._ended)
        first = self._first
        if not self._pre_copies:
            self._last.claim()
            if self._last.container:
                self._last.stream_files(FileSender(sender, self.stats, progress))
            return

        first.tree = self._tree_now()
        first.open()
        first.stop()
        first.skeleton()
        first.shadow()
        first.go()

        self._last.claim()
        self._last.continue_from(first)
        self.stats["ahead_pause_seconds"] = first.times.went
        with self._translating_errors():
            self._baseline = PreCopyBaseline(first.keep_shadows())
            self._sender.send_message(first.image_bundle().to_message(BatchKind.FIRST_SKELETON))
            copy_round = self._baseline.pre_copy_round(first.parents())
            self._sender.send_pages(copy_round.pages, "ahead_bytes", progress)
            self._sender.send_message(self._baseline.shares_message(copy_round, BatchKind.FIRST_SHARES))

    def changed_bytes(self) -> int:
        """Return the bytes of memory that the job has changed since the pre-copy, and that would have to be
        sent if the migration paused it now.
        """
        copy_round = CopyRound()
        tree = self._tree_now()
        for member in tree.living:
            with self._translating_errors(), suppress(ProcessGoneError):
                self._baseline.add_changes(copy_round, tree, member, AddressSpace.read(member.pid))
        return copy_round.bytes

    def open(self) -> None:
        """Prepare the migration's final dump while the job still runs, to keep the pause short: start criu,
        load the nftables library and do the other slow setup. With GPUs, their `prepare` has done most.
        """
        lock.preload()
        self._last.tree = self._tree_now()
        self._last.open()

    def stop(self) -> None:
        self._last.stop()

    def skeleton(self) -> list[LiveSocketJson]:
        """Dump the stopped tree and send its skeleton. Pages that changed since the pre-copy are sent in the
        background.

        :returns: the tree's sockets, with the addresses that their packets have on the network, after any
            NAT.
        """
        with self._translating_errors():
            self._last.dump(on_frozen=self._start_transfer)
            self._all_sent = in_daemon_thread(self._transfer.finish)
            first = self._first if self._pre_copies else None
            bundle, sockets = self._last.image_bundle(self._await(self._transfer.layouts), first)
            if not self._baseline.covers(self._last.tree):
                # The target must first learn which pages the new processes share with their ancestors.
                self._await(self._transfer.changes)
            message = bundle.to_message(BatchKind.LAST_SKELETON)
            # Sent from a thread, so that the pause's time limit applies to the wait.
            self._await(in_daemon_thread(partial(self._sender.send_message, message)))
        return sockets

    def drain(self) -> None:
        """Wait until the migration's target has received every page, then let criu finish the dump and
        detach. The tree stays stopped.
        """
        with self._translating_errors():
            self._await(self._all_sent)
        self._paused = self._last.detach_paused()

    def paused_tree(self) -> PausedTree:
        """Return a record of the dumped, stopped tree, from which any process of this node can resume or kill
        it.

        :raises TreeDisturbedError: one of the tree's processes has run or exited during the pause.
        """
        return self._paused.verified()

    def dismiss_guard(self) -> None:
        """Tell the guard not to resume the tree on the source, so that it stays paused even if our process
        dies, until the migration is committed or aborted.

        :raises GuardTookOverError: the guard has resumed the tree already.
        """
        self._last.dismiss_guard()

    def end(self) -> None:
        """Remove the shadows and temporary files. The tree stays as it is, and so does the nftables table
        that blocks its connections.
        """
        self._close(self._last.end, self._first.end)

    def abort(self) -> None:
        """Resume the tree here, and remove everything that the migration has made."""
        self._close(self._last.abort, self._first.abort)

    def _close(self, close_last_dump: Callable[[], None], close_first_dump: Callable[[], None]) -> None:
        if not self._ended.is_set():
            self._ended.set()
            # The final dump goes first: the job may be waiting for it, and freeing the shadows takes time.
            with ExitStack() as afterwards:
                afterwards.callback(self._baseline.close)
                afterwards.callback(close_first_dump)
                close_last_dump()

    def _start_transfer(self) -> None:
        self._transfer = PauseTransfer(
            self._last.tree, self._baseline, self._sender, has_gpus=bool(self.gpus)
        )

    def _await(self, work: Future[_T]) -> _T:
        """Return the result of background work, but wait no longer than the pause may last."""
        try:
            # exception() only waits, so a TimeoutError of the work itself is not mistaken for ours.
            work.exception(self._last.time_left().total_seconds())
        except TimeoutError as error:
            sent = f"{self.stats['changed_bytes'] >> 20} MiB of pages sent"
            raise SendingTooSlowError(seconds=time.monotonic() - self.times.begin, evidence=[sent]) from error
        return work.result()

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Turn a take's errors, which speak of a lost snapshot, into those of a migration."""
        try:
            yield
        except MappingChangedError as error:
            raise MappingMissedError(evidence=error.evidence) from error
        except (ShadowDiedError, MemoryUnreadableError) as error:
            cause = self._first.shadow_loss_cause(error)
            if cause:
                raise CopyLostError(why="memory ran short", evidence=cause.evidence) from error
            evidence = error.message
            if isinstance(error, ShadowDiedError):
                shadow = f"The shadow (copy-on-write fork) of process {error.fields['pid']}"
                evidence = f"{shadow} died before all its pages were read"
            raise CopyLostError(
                why="a process of the job, or its shadow (copy-on-write fork), died",
                evidence=[evidence],
            ) from error

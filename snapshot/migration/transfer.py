"""Sending a migrating tree's pages: in the pre-copy, and from background threads in the pause."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from typing import Literal, TypedDict

from cw_snapshot._system.threads import in_daemon_thread
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.take.file_source import FileSource
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.migration.address_space import AddressSpace, PageSet, interleaved
from cw_snapshot.snapshot.migration.batches import BatchKind, ControlMessage, file_batches
from cw_snapshot.snapshot.migration.dirty_pages import CopyRound, PreCopyBaseline
from cw_snapshot.snapshot.migration.sender import BatchPacker, PageSender


class SourceStatsJson(TypedDict):
    """What the source has sent. `ahead` means the pre-copy, and `changed` the pause."""

    ahead_bytes: int
    changed_bytes: int
    ahead_pause_seconds: float


class CountingSender:
    """Sends messages and pages from any thread, and counts the pages' bytes in `stats`.

    :param ended: once it is set, sending raises CancelledError.
    """

    def __init__(self, sender: PageSender, stats: SourceStatsJson, ended: threading.Event) -> None:
        self._sender = sender
        self._stats = stats
        self._ended = ended
        self._stats_lock = threading.Lock()

    def send_message(self, message: ControlMessage) -> None:
        if self._ended.is_set():
            raise CancelledError
        self._sender.send(message.batches(), urgent=True)

    def send_pages(
        self,
        sets: Sequence[PageSet],
        stats_key: Literal["ahead_bytes", "changed_bytes"],
        progress: Callable[[int, int], None] = lambda *_: None,
    ) -> None:
        done = 0
        total = sum(pages.bytes for pages in sets)

        def count(read: int, sent: int) -> None:
            nonlocal done
            if self._ended.is_set():
                raise CancelledError
            with self._stats_lock:
                done += read
                self._stats[stats_key] += sent
                progress(done, total)

        if total:
            self._sender.send(interleaved(sets, count, self._sender.batch_bytes))


class FileSender:
    """The `FileStore` of a migration: sends a container's files at rest to the target, before the pause.

    :param progress: gets the bytes sent so far, and those of all streams that have begun. It may raise.
    """

    def __init__(
        self, sender: PageSender, stats: SourceStatsJson, progress: Callable[[int, int], None]
    ) -> None:
        self._sender = sender
        self._stats = stats
        self._progress = progress

    def reuse(self, name: str) -> bool:
        return False

    def previous_digest(self, name: str, offset: int) -> str:
        return ""

    def add(self, name: str, source: FileSource | FileContents, path: str) -> None:
        sent_before = self._stats["ahead_bytes"]
        total = sent_before + sum(size for _, size in source.runs())
        batch_bytes = self._sender.batch_bytes

        def batches() -> Iterator[BatchPacker]:
            for number, batch in enumerate(file_batches(name, path, source, source.size, batch_bytes)):
                self._progress(min(sent_before + number * batch_bytes, total), total)
                yield batch

        self._sender.send(batches())
        source.finish()
        self._stats["ahead_bytes"] = total


class PauseTransfer:
    """Finds and sends the changed pages while criu dumps the tree. Create it once the tree is frozen."""

    def __init__(
        self, tree: Tree, baseline: PreCopyBaseline, sender: CountingSender, *, has_gpus: bool
    ) -> None:
        self._tree = tree
        self._baseline = baseline
        self._sender = sender
        self._has_gpus = has_gpus
        # Each of these threads waits for the one before.
        self.layouts = in_daemon_thread(self._read_layouts)
        self.changes = in_daemon_thread(self._find_changes)
        self._data_sent = in_daemon_thread(
            lambda: sender.send_pages(self.changes.result().pages, "changed_bytes")
        )

    def _read_layouts(self) -> dict[int, AddressSpace]:
        """Read each process's mappings. That walks its page tables, also those of the driver's copy of GPU
        memory, so such processes are read in parallel. No shadow could correct a guess here.
        """
        living = self._tree.living
        if not self._has_gpus:
            return {member.ns_pid: AddressSpace.read(member.pid) for member in living}
        with ThreadPoolExecutor() as pool:
            return dict(pool.map(lambda member: (member.ns_pid, AddressSpace.read(member.pid)), living))

    def _find_changes(self) -> CopyRound:
        copy_round = CopyRound()
        tree = self._tree
        layouts = self.layouts.result()
        for member in tree.living:
            self._baseline.add_changes(copy_round, tree, member, layouts[member.ns_pid])
        if copy_round.shares:  # before any page overwrites the pre-copy that they refer to
            self._sender.send_message(self._baseline.shares_message(copy_round, BatchKind.LAST_SHARES))
        return copy_round

    def finish(self) -> None:
        """After the dump, send the pages of code, and then tell the target that all pages have been sent."""
        copy_round = self.changes.result()
        self._sender.send_pages(copy_round.code, "changed_bytes")
        self._data_sent.result()
        self._sender.send_message(copy_round.runs_message())

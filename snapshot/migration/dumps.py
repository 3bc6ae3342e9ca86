"""The two dumps of a migrating tree: the first makes shadows for the pre-copy, and the final one leaves the
tree paused.

Both subclass `TreeTake` (take/tree_take.py), which defines the phases and most attributes used here.
source.py drives them. A migration without a pre-copy has only the final dump.

Each dump yields an `ImageBundle` for the target: criu's images, the tree's metadata, and the *carried* files,
whose content is sent along. `lock` is about the nftables table that drops the packets of the tree's
connections.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.temporary.take import TemporaryFiles
from cw_snapshot.snapshot.images.edits import repairs
from cw_snapshot.snapshot.images.metadata import describe
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.shadows import vm_flags
from cw_snapshot.snapshot.migration.address_space import AddressSpace
from cw_snapshot.snapshot.migration.image_bundle import ImageBundle, read_images
from cw_snapshot.snapshot.migration.paused_tree import PausedTree, dismiss_take_guard
from cw_snapshot.snapshot.network import lock
from cw_snapshot.snapshot.network.translation import real_addresses
from cw_snapshot.snapshot.take.errors import ShadowMakerFailedError
from cw_snapshot.snapshot.take.taken_streams import ports_of
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.snapshot.tree_metadata import (
    MetadataParts,
    TreeMetadata,
)

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import LiveSocketJson


class _MigrationDump(TreeTake):
    """What both dumps share: a take whose images and files are sent to another node instead of stored."""

    def survey_files(self) -> TemporaryFiles:
        """After :meth:`preflight`, find the running job's temporary files."""
        return self._files.survey(describe.root_process_info(self.tree.root), self.tree)

    def _describe(self, records: Sequence[FileRecord]) -> TreeMetadata:
        assert self._root_facts is not None
        metadata = describe.metadata(
            self._images,
            self.tree,
            self._criu,
            self._processes,
            records,
            self._files.places,
            self._root_facts,
            (),
        )
        return {**metadata, **self._tuning.metadata(self._images), "boot": procfs.boot_id()}

    def _read_files(self) -> None:
        self.notes += repairs.while_stopped(self._images, self._root_dir, self.tree.living)
        self._files.at_stop(self._images, self.time_left)

    def _capture_files(self, *, in_pause: bool) -> tuple[dict[str, FileContents], dict[str, FileContents]]:
        """Record and hash the job's files as a take does. Return the contents of those that are sent along,
        and the copies of libraries and closed files.
        """
        assert self._root_facts is not None
        carried = self._files.capture(self._images, self._root_facts)
        libraries = self._files.copy_libraries(
            self._images, self._root_facts, self.tree.living, self._library_bytes
        )
        copies = {name: library.in_memory() for name, library in libraries.items()}
        copies |= self._capture_temporary(in_pause=in_pause)
        self._files.complete(self._root_facts, in_pause=in_pause)
        return carried, copies

    def time_left(self) -> timedelta:
        """Return how much of the pause's time limit is left."""
        return self._time_left(self._limits.pause or self._limits.hold)


class PreCopyDump(_MigrationDump):
    """The dump before a migration's pre-copy: like a take, it pauses the tree, dumps its skeleton, makes
    shadows and resumes it, but it stores no memory. Pages that no shadow has are sent in the migration's
    final pause.
    """

    records: Sequence[FileRecord] = ()
    """The records (path, size and so on) of the files that the tree uses; empty until :meth:`image_bundle` is
    called.
    """
    _drain_for = ""
    """Empty: this dump is never restored, so new TCP connections need not be held back for it."""

    def _read_while_stopped(self) -> None:
        self._read_files()

    def _copy_without_shadow(self, ns_pids: Sequence[int]) -> None:
        """Copy nothing: these processes' pages are sent in the final pause."""

    def keep_shadows(self) -> Mapping[int, int]:
        """Keep the pre-copy's shadows alive until :meth:`end`. Returns a map from each process's pid in the
        job's pid namespace to its shadow's pid in ours.
        """
        return self._keep_shadows().pids

    def parents(self) -> dict[int, int]:
        return {task.ns_pid: task.parent for task in images.tasks(self._images)}

    def image_bundle(self) -> ImageBundle:
        """Return the skeleton of the dump before the pre-copy, with its metadata and file contents. The
        target uses it only to check files and prepare room for the pages, and never restores it.
        """
        carried, copies = self._capture_files(in_pause=False)
        # The final dump numbers its streams anew, so these get a prefix that keeps the names apart.
        self.records = [
            replace(record, carried=f"first/{record.carried}") if record.carried else record
            for record in self._files.records
        ]
        needed_images = {
            name: content
            for name, content in read_images(self._images).items()
            if not name.startswith("pages-")
        }
        copies |= {f"first/{name}": content for name, content in carried.items()}
        metadata: TreeMetadata = {
            **self._describe(self.records),
            **self._files.metadata(),
            **self._files.own_files_metadata(),
        }
        return ImageBundle(metadata, needed_images, copies)


class FinalDump(_MigrationDump):
    """The dump in a migration's pause. It makes no shadows: criu holds the tasks until :meth:`detach_paused`,
    so their pages can't change.
    """

    _drain_for = "move"
    _table = ""
    """The name of the nftables table that :meth:`go` must remove; empty if there is none."""
    _on_frozen: Callable[[], None]

    def expected_files(self) -> MetadataParts:
        """After :meth:`preflight`, return the summary of the files that the tree's container has written."""
        return self._files.expected_metadata()

    def continue_from(self, first: PreCopyDump) -> None:
        self._files.continue_from(first._files)
        self._streams = first._streams

    def open_ahead(self) -> None:
        super().open_ahead()
        with self._network():
            lock.preload()

    def _network(self) -> AbstractContextManager[None]:
        assert self._namespaces is not None, "open() comes first"
        return self._namespaces.network()

    def dump(self, on_frozen: Callable[[], None]) -> None:
        """Dump the stopped tree, and block the packets of its connections.

        :param on_frozen: called as soon as criu has frozen the processes, so that the caller can send their
            pages while the dump goes on.
        """
        assert self._journal is not None and self._guard is not None
        self._on_frozen = on_frozen
        self.skeleton()
        self._table = lock.migration_table(self._name)
        self._guard.record_lock_table(self._table)
        # criu stops dropping packets once accept() lets it go on, so our own table must be there first.
        with self._network():
            lock.lock_for_migration(self._table, self._images)
        self.drain.hand_over()
        # We want no shadow, but the tasks must stay frozen. Our plugin in criu keeps them so when a shadow
        # fails. So request one, and tell the plugin to fail it.
        self._journal.request_shadows([self.tree.root.ns_pid], refuse=errno.ECANCELED)
        if not self._running_session.accept(self.time_left):
            raise ShadowMakerFailedError(
                evidence=["criu did not keep the job's processes stopped after the dump"]
            )

    def _after_freeze(self) -> None:
        super()._after_freeze()
        self._on_frozen()

    def _read_while_stopped(self) -> None:
        """Do nothing at the point where a take reads memory and files of the stopped job: a migration reads
        the files later in the pause, in :meth:`image_bundle`.
        """

    def image_bundle(
        self, layouts: Mapping[int, AddressSpace], first: PreCopyDump | None
    ) -> tuple[ImageBundle, list[LiveSocketJson]]:
        """Return the skeleton that the target will restore, and the tree's sockets with the addresses that
        their packets have on the network, after any NAT.

        :param first: the dump before the pre-copy, which has hashed the files; None if there was none.
        """
        assert self._root_facts is not None
        for ns_pid, layout in layouts.items():
            info = self._memory.mappings.get(ns_pid)
            vm_flags.patch_from_process(self._images, ns_pid, info.flags if info else {}, layout.flags)
        self._read_files()
        if first is None:
            carried, copies = self._capture_files(in_pause=True)
            carried = carried | copies
            files_metadata = self._files.metadata()
        else:
            carried = self._files.capture_changes(first.records, self._images, self._root_facts)
            carried = carried | self._capture_temporary(in_pause=True)
            files_metadata = {}
        self.notes += [*self._files.temporary.findings, *repairs.after_pause(self._images)]
        self.notes += self._streams.after_dump(self._images, self.tree)
        sockets = real_addresses.rewrite_to_real(self._images, self.tree.root.pid)
        self._mark_downloads(sockets)
        assert self._namespaces is not None
        metadata = self._namespaces.with_container(self._describe(self._files.records), self._images)
        metadata = {
            **metadata,
            **files_metadata,
            **self._files.folder_positions,
            **self._files.own_files_metadata(),
        }
        return ImageBundle(metadata, read_images(self._images), carried), sockets

    def _mark_downloads(self, sockets: Sequence[LiveSocketJson]) -> None:
        """Keep a stalled download into a pipe from being reset as an idle connection."""
        piped = self._streams.piped_downloads(self._images, self._processes)
        busy = {ports for process in piped for ports in process.connections}
        for sock in sockets:
            if sock["remote"] and ports_of((sock["local"], sock["remote"])) in busy:
                sock["idle"] = False

    def detach_paused(self) -> PausedTree:
        """Let criu finish the dump and detach. The tree stays stopped, and the packets of its connections are
        still dropped.
        """
        self._running_session.release(self.time_left)
        self._repair_calls()
        return PausedTree.of(self.tree, self.time_left(), table=self._table)

    def dismiss_guard(self) -> None:
        """Leave the tree paused and its packets dropped: neither the guard nor an abort will undo that."""
        _, guard = self.claim()
        dismiss_take_guard(guard)
        self._stopped = False
        self._table = ""

    def go(self) -> None:
        try:
            if self._table:
                with self._network():
                    lock.release(self._table)
        finally:
            super().go()

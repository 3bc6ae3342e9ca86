"""The two takes of a departing tree: one makes shadows for the pre-copy, the other leaves it parked."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.image_edits import repairs, skeleton
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.memory.shadows import vm_flags
from cw_snapshot.snapshot.memory.shadows.journal import Journal, State
from cw_snapshot.snapshot.metadata import describe
from cw_snapshot.snapshot.migration.address_space import Layout
from cw_snapshot.snapshot.migration.image_bundle import Cargo, read_images
from cw_snapshot.snapshot.migration.paused_tree import Parked, stand_down
from cw_snapshot.snapshot.network import lock
from cw_snapshot.snapshot.network.translation import real_addresses
from cw_snapshot.snapshot.take.tree_take import NodeTake
from cw_snapshot.snapshot.take_errors import ShadowMakerFailedError


class _Dump(NodeTake):
    def _describe(self, records: Sequence[FileRecord]) -> dict[str, Any]:
        assert self._root_facts is not None
        told = describe.metadata(
            self._images,
            self.tree,
            self._criu,
            self._processes,
            records,
            self._files.places,
            self._root_facts,
            (),
        )
        return {**told, **self._tuning.metadata(self._images), "boot": procfs.boot_id()}

    def _read_files(self) -> None:
        self.notes += repairs.while_stopped(self._images, self._root_dir, self.tree.living)
        self._files.at_stop(self._images, self.time_left)

    def time_left(self) -> timedelta:
        """What is left of the pause."""
        return self._left(self._limits.pause or self._limits.hold)


class FirstDump(_Dump):
    """An ordinary take up to `go`, except that it copies no memory: what no shadow has is sent later."""

    records: Sequence[FileRecord] = ()
    """The tree's files, after :meth:`cargo`."""
    _drain_for = ""

    def _read_while_stopped(self) -> None:
        self._read_files()

    def _copy_held(self, journal: Journal) -> None:
        self.without_shadow += (
            f"pid {e.pid}: {e.reason}" for e in journal.entries() if e.state is State.FAILED
        )

    def keep_shadows(self) -> Mapping[int, int]:
        """Keep the shadows until :meth:`end`. Returns :attr:`ShadowPages.pids`."""
        return self._keep().pids

    def parents(self) -> dict[int, int]:
        return {task.ns_pid: task.parent for task in images.tasks(self._images)}

    def cargo(self) -> Cargo:
        """The skeleton by which the destination checks files and lays out memory. It is never restored."""
        assert self._root_facts is not None
        carried = self._files.carry(self._images, self._root_facts, self.tree)
        libraries = self._files.copy_libraries(self._images, self.tree.living, self._library_bytes)
        copies = {name: library.in_memory() for name, library in libraries.items()}
        self._files.complete(self._root_facts)
        # The last dump numbers its streams anew.
        self.records = [replace(r, carried=r.carried and f"first/{r.carried}") for r in self._files.records]
        needed = {
            name: data for name, data in read_images(self._images).items() if not name.startswith("pages-")
        }
        copies |= {f"first/{name}": data for name, data in carried.items()}
        return Cargo(self._describe(self.records) | self._files.metadata(), needed, copies)


class LastDump(_Dump):
    """A take without shadows. criu holds the tasks until :meth:`park`, so their pages cannot change."""

    _drain_for = "move"
    _table = ""
    _on_frozen: Callable[[], None]

    def dump(self, on_frozen: Callable[[], None]) -> None:
        """Dump the stopped tree, silence its sockets and rewind its interrupted calls.

        :param on_frozen: called as soon as pages may be read.
        """
        assert self._journal is not None and self._guard is not None
        self._on_frozen = on_frozen
        self.skeleton()
        self._table = lock.move_table(self._name)
        self._guard.lock_table(self._table)
        lock.hold(self._table, self._images)  # criu removes its own lock once it is answered
        self.drain.hand_over()
        self._journal.make_shadows_of([self.tree.root.ns_pid], self._threads, refuse=errno.ECANCELED)
        if not self._running_session.accept(self.time_left):
            raise ShadowMakerFailedError(evidence=["criu did not hold the tasks"])
        skeleton.enter_anew(self._images, self._journal.entered_anew())

    def _frozen(self) -> None:
        super()._frozen()
        self._on_frozen()

    def _read_while_stopped(self) -> None:
        """:meth:`cargo` does that."""

    def cargo(self, layouts: Mapping[int, Layout], first: FirstDump) -> tuple[Cargo, list[dict[str, Any]]]:
        """The skeleton to restore, and its sockets as they are on the wire."""
        assert self._root_facts is not None
        for ns_pid, layout in layouts.items():
            seen = self._foresight.get(ns_pid)
            vm_flags.correct(self._images, ns_pid, seen.flags if seen else {}, layout.flags)
        self._read_files()
        self._files.is_own_folder = first._files.is_own_folder
        carried = self._files.since(first.records, self._images, self._root_facts)
        self.notes += repairs.at_leisure(self._images)
        sockets = real_addresses.on_the_wire(self._images, self.tree.root.pid)
        return Cargo(self._describe(self._files.records), read_images(self._images), carried), sockets

    def park(self) -> Parked:
        """Let criu finish. The tree stays stopped and silent."""
        self._running_session.release(self.time_left)
        return Parked.of(self.tree, self.time_left(), table=self._table)

    def hand_over(self) -> None:
        stand_down(self.claim()[1])
        self._stopped, self._table = False, ""

    def go(self) -> None:
        try:
            if self._table:
                lock.release(self._table)
        finally:
            super().go()

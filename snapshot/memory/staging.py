"""Pages that arrive before their processes exist."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Mapping, Sequence

from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.kernel.vm_io import Piece
from cw_snapshot.snapshot.memory.kept_pages import KeptPages
from cw_snapshot.snapshot.memory.pages import ProcessSink
from cw_snapshot.snapshot.memory.ranges import Growing, Ranges


class Staging:
    """The pages of one tree, by pid in its namespace."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pages: dict[int, KeptPages] = defaultdict(KeptPages)
        self._kept: dict[int, Growing] = defaultdict(Growing)
        self.adopted_bytes = 0
        self.poured_bytes = 0

    def write(self, ns_pid: int, pieces: Sequence[Piece]) -> None:
        """Stage whole pages. Thread-safe; a later write of a page wins."""
        with self._lock:
            self._pages[ns_pid].write(pieces)
            self._kept[ns_pid].add(Ranges.of([(start, len(data)) for start, data in pieces]))

    def share(self, ns_pid: int, parent: int, runs: Runs) -> None:
        """Give a process some of its parent's pages, as written so far."""
        self.write(ns_pid, self._pages[parent].pieces(Ranges.of(runs)))

    def fill(self, sinks: Mapping[int, ProcessSink], runs: Mapping[int, Runs] | None) -> None:
        """Pour the pages that lie within `runs`."""
        for pid, sink in sinks.items():
            wanted = self._kept[pid].all() & (sink.private if runs is None else Ranges.of(runs.get(pid, [])))
            for pieces in self._pages[pid].drain(wanted):
                sink.write(pieces)
            self.poured_bytes += wanted.bytes

"""The shadow journal: a shared file in which we request shadows and our plugin in criu records its progress.

The file has a header, and an entry for each process.

The C side is native/criu_cow/base/journal.h, and docs/internals/guard.md#the-shadow-journal has the format.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

_MAGIC = b"CWJRNL01"
_VERSION = 2
_HEADER = struct.Struct("<8sIIIIIIiIQQIIQQ40sIIQ")
_HEADER_BYTES = _HEADER.size
_ENTRY = struct.Struct("<iiiiiiQQQQ")
"""The start of `struct cw_journal_entry`: pid, state, step, errno, and six fields for the plugin."""
_ENTRY_BYTES = 512
# The offsets of the header's fields that are read or written singly.
_COUNT_AT = 12
_DECISION_AT = 16
_PHASE_AT = 20
_U32 = struct.Struct("<I")


class TooManyProcessesError(CwError):
    """The job started more processes during the take. It now has {found} processes, and the take was prepared
    for at most {room}; the job keeps running.

    Fix: take the job again once it has started all its processes.
    """

    code = "too-many-processes"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


class JournalRequest(IntEnum):
    """What our plugin in criu should do about making shadows when criu releases the dumped processes."""

    NONE = 0
    MAKE = 1
    MAKE_AND_HOLD = 2


class PluginPhase(IntEnum):
    """How far our plugin in criu has come with making the shadows."""

    IDLE = 0
    MAKING = 1
    HOLDING = 2
    DONE = 3


class ShadowState(IntEnum):
    """How far our plugin in criu has come with making the shadow of one process."""

    PENDING = 0
    DIRTY = 1
    """The state of a job's process that must not be resumed: our plugin in criu has changed its registers,
    signal mask or code to make it fork its shadow, and has not yet put them back.
    """
    SHADOWED = 2
    FAILED = 3


class ShadowStep(IntEnum):
    """The steps by which our plugin in criu forks one shadow. The plugin records the step that it has reached
    or failed at, and tests name one to inject a fault there.
    """

    NONE = 0
    PREPARE = 1
    """Save the process's registers, signal mask and code, and write the code that forks."""
    MIDDLE = 2
    """Clone the "middle" process, a short-lived parent for the shadow."""
    SHADOW = 3
    """Fork the shadow from the middle process."""
    DETACH = 4
    """Give the shadow a session of its own, and close its descriptors."""
    REAP = 5
    """End the middle process, and wait for it."""
    RESTORE = 6
    """Put back what PREPARE has saved."""


@dataclass(frozen=True, slots=True)
class InjectedShadowFault:
    """Test switch: make our plugin in criu fail with an errno at one step of forking a shadow."""

    step: ShadowStep
    errno: int


@dataclass(frozen=True, slots=True)
class ShadowJournalEntry:
    """The result of making one task's shadow. Pids are those of the task's own pid namespace."""

    pid: int
    state: ShadowState
    step: ShadowStep
    errno: int
    shadow: int
    clone_seconds: float

    @property
    def reason(self) -> str:
        step = self.step.name.lower() if self.step else "not tried"
        return f"{step}: {os.strerror(self.errno)}"


@dataclass(frozen=True, slots=True)
class PluginStats:
    """The counters of our plugin inside criu, for reports, tests and benchmarks."""

    shadow_seconds: float
    """The seconds that our plugin in criu took to fork a tree's shadows, from the first to the last."""
    smaps_made: int
    """How many of criu's reads of /proc/PID/smaps our plugin answered with a generated file, sparing the
    kernel's walk of the page tables.
    """
    smaps_real: int
    scans_answered: int
    """How many of criu's PAGEMAP_SCAN ioctls our plugin answered itself, sparing the kernel's walk of the
    page tables.
    """
    scans_walked: int
    reads_answered: int
    """How many of criu's reads of /proc/PID/pagemap our plugin answered itself, sparing the kernel's walk of
    the page tables. criu uses them instead of PAGEMAP_SCAN before kernel 6.7.
    """
    reads_walked: int


class _ShadowJournalHeader(NamedTuple):
    """The fields of `_HEADER`, which is `struct cw_journal_header`, with the values of a new journal."""

    magic: bytes = _MAGIC
    version: int = _VERSION
    entry_count: int = 0
    decision: int = JournalRequest.NONE
    phase: int = PluginPhase.IDLE
    hold_ms: int = 0
    fault_step: int = 0
    fault_errno: int = 0
    room: int = 0
    begin_ns: int = 0
    end_ns: int = 0
    smaps_made: int = 0
    smaps_real: int = 0
    scans_answered: int = 0
    scans_walked: int = 0
    criu_run_id: bytes = b""
    reads_answered: int = 0
    reads_walked: int = 0
    reserved: int = 0


class ShadowJournal:
    """The file in which we request shadows, and our plugin inside criu records what it has done to each
    process to fork one.

    It lives on a file system, not in anonymous memory, so that a half-changed process can be repaired after
    every process of ours has died.

    :param room: the most processes that the file may have to list.
    :param hold: the longest time for which the plugin may keep the processes frozen.
    """

    def __init__(
        self, path: Path, room: int, *, hold: timedelta, fault: InjectedShadowFault | None = None
    ) -> None:
        self._path = path
        self._room = room
        size = self._entry_offset(room)
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            # Setting the size is not enough: on a full tmpfs, a store into a hole gives criu a SIGBUS.
            os.posix_fallocate(self._fd, 0, size)
            self._map = mmap.mmap(self._fd, size)
        except BaseException:
            os.close(self._fd)
            raise
        header = _ShadowJournalHeader(
            hold_ms=int(hold.total_seconds() * 1000),
            fault_step=fault.step if fault else 0,
            fault_errno=fault.errno if fault else 0,
            room=room,
        )
        _HEADER.pack_into(self._map, 0, *header)

    def request_shadows(
        self,
        ns_pids: Sequence[int],
        *,
        refuse: int = 0,
        hold: bool = False,
    ) -> None:
        """Instruct our plugin in criu to make a shadow of each of these processes.

        :param refuse: if not 0, the plugin makes no shadow, reports this errno, and keeps the processes
            frozen so that we can copy their pages directly.
        :param hold: the plugin keeps the processes frozen even if each has got its shadow.
        :raises TooManyProcessesError: the journal file was created for fewer processes.
        """
        if len(ns_pids) > self._room:
            raise TooManyProcessesError(found=len(ns_pids), room=self._room)
        plugin_fields = [0] * 6
        for index, pid in enumerate(ns_pids):
            our_fields = (pid, ShadowState.PENDING, ShadowStep.NONE, refuse)
            _ENTRY.pack_into(self._map, self._entry_offset(index), *our_fields, *plugin_fields)
        _U32.pack_into(self._map, _COUNT_AT, len(ns_pids))
        _U32.pack_into(self._map, _DECISION_AT, JournalRequest.MAKE_AND_HOLD if hold else JournalRequest.MAKE)

    def _entry_offset(self, index: int) -> int:
        return _HEADER_BYTES + _ENTRY_BYTES * index

    @property
    def fd(self) -> int:
        """The journal file's descriptor, which criu inherits for our plugin."""
        return self._fd

    @property
    def phase(self) -> PluginPhase:
        return PluginPhase(_U32.unpack_from(self._map, _PHASE_AT)[0])

    def entries(self) -> list[ShadowJournalEntry]:
        entries = []
        for index in range(_U32.unpack_from(self._map, _COUNT_AT)[0]):
            pid, state, step, errno, _, shadow, _, _, _, clone_ns = _ENTRY.unpack_from(
                self._map, self._entry_offset(index)
            )
            entries.append(
                ShadowJournalEntry(pid, ShadowState(state), ShadowStep(step), errno, shadow, clone_ns / 1e9)
            )
        return entries

    @property
    def stats(self) -> PluginStats:
        header = _ShadowJournalHeader(*_HEADER.unpack_from(self._map, 0))
        return PluginStats(
            shadow_seconds=max(0, header.end_ns - header.begin_ns) / 1e9,
            smaps_made=header.smaps_made,
            smaps_real=header.smaps_real,
            scans_answered=header.scans_answered,
            scans_walked=header.scans_walked,
            reads_answered=header.reads_answered,
            reads_walked=header.reads_walked,
        )

    def close(self) -> None:
        """Remove the journal file. Call it only when every process that our plugin changed to fork a shadow
        has its registers, signal mask and code back.
        """
        self._map.close()
        os.close(self._fd)
        self._path.unlink(missing_ok=True)

"""Has the probes of a wrapped pod succeed while we pause its job (docs/internals/unchanged-pods.md).

Each probe runs through cw-standby, which looks for a lock on the container's root folder
(native/standby/probe.c). The lock ends with our process, so a take that dies excuses nothing.
"""

from __future__ import annotations

import fcntl
import os
import struct

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.jobs.standbys import pid_of
from cw_snapshot.snapshot.kernel import procfs

_EXCUSED_BYTE = 0x63770000
_READ_LOCK = struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, _EXCUSED_BYTE, 1, 0)
"""A `struct flock`. It never waits, since nobody can get a write lock on a folder."""


class ProbeOverride:
    """The lock for one operation. It does nothing for a tree that is in no wrapped pod."""

    def __init__(self) -> None:
        self._folder: int | None = None

    def begin(self, record: JobRecord | None) -> None:
        """Excuse the pod's probes from now on. This may be repeated."""
        if record is None or self._folder is not None:
            return
        is_wrapped_pod = record.standby and RUN_LABEL in record.labels
        standby = pid_of(record.standby) if is_wrapped_pod else None
        if standby:
            with dropping(OSError):  # the container has just ended
                self._folder = os.open(procfs.PROC / f"{standby}/root", os.O_RDONLY | os.O_DIRECTORY)
                fcntl.fcntl(self._folder, fcntl.F_OFD_SETLK, _READ_LOCK)

    def end(self) -> None:
        if self._folder is not None:
            os.close(self._folder)
        self._folder = None

"""Refuses to take a wrapped pod whose snapshot would do harm when it is resumed.

A pod is *wrapped* if cw-standby was put before its command at admission (docs/internals/unchanged-pods.md).
"""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.jobs.standbys import pid_of
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs

_MARK = "/memfd:cw-terminating"
"""The standby (native/standby/pod.c) opens this file before it delivers the stop signal to the job."""


class PodTerminatingError(CwError):
    """This pod is not taken, because its job has got its stop signal, and may be shutting down.

    Fix: none is needed. The job's next pods resume from an earlier snapshot, if there is one.
    """

    code = "pod-terminating"
    exit_code = ExitCode.REFUSED


def check_signal(record: JobRecord | None) -> None:
    """Refuse a job that is shutting down. Resumed, it would exit with 0, and so count as complete.

    Call this again in the pause, once the pending signals are saved.
    """
    if not record or not record.standby:
        return
    if RUN_LABEL not in record.labels:  # not a wrapped pod
        return
    if has_stop_signal(record.standby):
        raise PodTerminatingError()


def has_stop_signal(standby: str) -> bool:
    """Return whether the wrapped pod's standby with this key has delivered the stop signal to its job."""
    pid = pid_of(standby)
    return pid is not None and any(
        descriptor.target.startswith(_MARK) for descriptor in procfs.descriptors(pid)
    )

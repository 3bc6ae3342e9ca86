"""Checks criu's images against the table of descriptor types, to catch what the job opened after
preflight.
"""

from __future__ import annotations

import stat
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.descriptors import table
from cw_snapshot.snapshot.files.descriptors.table import DescriptorType
from cw_snapshot.snapshot.files.records import absolute
from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity

ROWS = {
    "reg": table.FILE,
    "isk": table.TCP,
    "nsf": table.NAMESPACE,
    "psk": table.RAW,
    "nlsk": table.NETLINK,
    "efd": table.EVENTFD,
    "epfd": table.EPOLL,
    "sgfd": table.SIGNALFD,
    "tunf": table.OTHER_DEVICE,
    "tfd": table.TIMERFD,
    "ify": table.INOTIFY,
    "ffy": table.FANOTIFY,
    "ext": table.UNKNOWN,
    "usk": table.UNIX,
    "fifo": table.FIFO,
    "pipe": table.PIPE,
    "tty": table.TERMINAL,
    "memfd": table.MEMFD,
    "bpf": table.BPF,
    "pidfd": table.PIDFD,
}
"""Maps the name of each field of criu's `file_entry` message (images/fdinfo.proto), such as `isk`, to our
type of descriptor in `table.py`. Some fields stand for several types, such as TCP and UDP sockets; one type
is enough there, because a take supports them all.
"""
# criu/include/image.h
_VMA_AIO = 1 << 13
_VMA_KNOWN = (1 << 17) - 1


def findings(folder: Path, forced: Collection[str]) -> list[Finding]:
    """Return a warning for each descriptor or mapping in criu's images in `folder` whose type can't be
    restored, according to `table.py`.

    :param forced: the codes of the preflight refusals that the user has overridden with `--force`. They cause
        no warning if a restore may work despite them.
    """
    warnings = []
    for row, evidence in _rows(folder):
        if not row.refusal:
            continue
        is_overridden = row.forcible and row.refusal.code in forced
        if not is_overridden:
            warnings.append(
                replace(row.refusal, code=NOT_RESTORABLE, severity=Severity.WARNING, evidence=evidence)
            )
    return warnings


def _rows(folder: Path) -> Iterator[tuple[DescriptorType, str]]:
    """Yield the type of each descriptor and mapping that can't be restored, and where the job has it."""
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    tasks = images.tasks(folder)
    memory_maps = images.memory_maps(folder)

    # A descriptor may send its signals (F_SETOWN) to nobody, or to a process group or thread of the job.
    pids = {0}
    for task in tasks:
        pids.update((task.pgid, *task.threads))
    namespace_ids = set[int]()
    for pid in memory_maps:
        id_fields = images.ids(folder, pid).ListFields()
        namespace_ids.update(number for field, number in id_fields if field.name.endswith("_ns_id"))

    refused_rows = {}
    for entry in entries:
        row = _row_of(entry, pids, namespace_ids)
        if row.refusal:
            refused_rows[entry.id] = row
    holders = images.holders(folder) if refused_rows else {}
    for file_id, row in refused_rows.items():
        yield row, holders.get(file_id, row.name)

    memfds = {entry.id for entry in entries if entry.HasField("memfd")}
    for pid, mm in memory_maps.items():
        if mm.exe_file_id in memfds:
            yield table.MEMFD_PROGRAM, f"the job's pid {pid}"
        for vma in mm.vmas:
            if vma.status & (_VMA_AIO | ~_VMA_KNOWN):
                row = table.AIO if vma.status & _VMA_AIO else table.UNKNOWN
                yield row, f"the job's pid {pid} mapping {vma.start:x}-{vma.end:x}"


def _row_of(entry: Any, pids: Collection[int], namespace_ids: Collection[int]) -> DescriptorType:
    # An entry has exactly one nested message, and that field's name tells its type.
    fields = {field.name: message for field, message in entry.ListFields() if field.message_type}
    if len(fields) != 1:
        return table.UNKNOWN
    ((name, file),) = fields.items()
    if hasattr(file, "fown") and file.fown.pid not in pids:
        return table.OTHER_OWNER
    if name == "nsf" and file.ns_id not in namespace_ids:
        return table.OTHER_NAMESPACE
    is_regular_file = name == "reg" and stat.S_ISREG(file.mode)
    if is_regular_file and absolute(file.name).startswith("/dev/mqueue/"):
        return table.QUEUE
    return ROWS.get(name, table.UNKNOWN)

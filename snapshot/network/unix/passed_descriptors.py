"""Makes criu restore the right descriptors into a unix socket's queue, as a DataLoader's workers pass them.

criu picks the descriptors' numbers in the process that holds the sending end (criu/sk-unix.c,
unix_note_scm_rights). But it then lets one process fill the queues of both ends: the one whose end comes
later in files.img (interconnected_pair). If that is the receiver, it sends itself whichever of its own files
have those numbers, without an error. So the sending end must come later.
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding


class DescriptorsCrossError(CwError):
    """When the job was paused, two of its processes were sending each other file descriptors over a unix
    socket. criu can't restore descriptors that are in transit in both directions.

    Fix: take the job again; this state usually lasts only a moment.
    """

    code = "descriptors-cross"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


def order_pairs(folder: Path) -> list[Finding]:
    """Put each socket with descriptors in its queue before its peer in criu's images. Returns an empty list,
    because the caller collects findings from every step that patches the images.

    :raises DescriptorsCrossError: both ends have some, in different processes, so that no order is right.
    """
    receivers = images.sockets_with_descriptors(folder)
    if not receivers:
        return []
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    sockets = {entry.usk.ino: entry for entry in entries if entry.HasField("usk")}
    order = [entry.id for entry in entries]
    for receiver in (entry for entry in sockets.values() if entry.id in receivers):
        sender = sockets.get(receiver.usk.peer)
        if sender is None or sender.usk.peer != receiver.usk.ino:
            continue  # the sender fills this queue itself
        if sender.id in receivers:
            _require_one_process(folder, sender.id, receiver.id)
            continue
        sender_index = order.index(sender.id)
        if sender_index < order.index(receiver.id):
            order.remove(receiver.id)
            order.insert(sender_index, receiver.id)
    by_id = {entry.id: entry for entry in entries}
    images.store(folder / "files.img", [by_id[file] for file in order])
    return []


def _require_one_process(folder: Path, *ends: int) -> None:
    """Raise DescriptorsCrossError unless criu would open all these sockets in one process. It opens a file in
    the process with the lowest pid that holds it.
    """
    openers: dict[int, int] = {}
    for pid in sorted(task.ns_pid for task in images.tasks(folder) if images.has_memory(folder, task.ns_pid)):
        for descriptor in images.descriptors(folder, pid):
            openers.setdefault(descriptor.id, pid)
    if len({openers.get(end) for end in ends}) > 1:
        holders = images.holders(folder)
        raise DescriptorsCrossError(evidence=[holders[end] for end in ends if end in holders])

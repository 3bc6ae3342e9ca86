"""Handles a standby's `ended` request, which it sends when its job has exited.

The answer `exit STATUS` sets the container's exit status, and `none` leaves it as the job's. `again` makes
the standby stay: it keeps its container, and waits for another tree. docs/internals/standby.md has the whole
protocol.

`request.run` is set in a wrapped pod, one that our webhook has put behind cw-standby. `request.leaving` says
that such a pod has got its stop signal. The hosts of a job in pods are the nodes that may still run it, as
the cluster store lists them (`pod_hosts.py`).
"""

from __future__ import annotations

import os
import socket
from dataclasses import replace
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.gpu_harm.marks import HarmMark
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.lifecycle.start import is_own_exit
from cw_snapshot.coordinator.records.jobs import lost_work
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobView
from cw_snapshot.coordinator.records.jobs.rollback_marks import mark_left, mark_stayed
from cw_snapshot.coordinator.records.jobs.standbys import SAVED, write_exit_status
from cw_snapshot.coordinator.records.jobs.termination import mark_signalled
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.errors import CwError, ExitCode


def handle_ended(caller: StandbyClient) -> None:
    """Record the exit status of a standby's job, and tell the standby whether the job ended because a take
    saved and stopped it, or because it has migrated.
    """
    view = caller.own_tree()
    destination = caller.standbys.moved_to(caller.key)
    if destination is not None:
        _wait_until_unused(caller)
        caller.log(f"{caller.job} has moved to {destination or 'another node'}, and goes on there")
        send(caller.connection, "exit 0")
        return
    if view is None:  # if the standby has expected a migration, that was aborted, and it waits again
        send(caller.connection, "again" if caller.stayed else "none")
        return

    status = Path(view.record.status)
    wait_status = caller.request.number
    if caller.request.signalled:
        mark_signalled(view.record)
    if view.record.init == caller.peer.pid:  # a restored tree has its own cw-init, which writes the status
        write_exit_status(view.record, wait_status)
    # Tell a wrapped pod that it has had a tree. An agent that has died may never have told it of the restore.
    if caller.request.run:
        send(caller.connection, "has-run")
    is_saved = status.with_name(SAVED).exists()
    if _is_evicted(caller, is_saved=is_saved) or _was_harmed(caller, view.record):
        _end_for_eviction(caller, view.record, is_saved=is_saved)
        return

    may_stay = caller.request.stay and wait_status != 0
    if is_saved:
        caller.log(f"{caller.job} was saved and ended; start the container again to resume it")
        send(caller.connection, f"exit {ExitCode.AGAIN:d}")
    elif may_stay and _stays(caller, view.record):
        send(caller.connection, "again")
        return
    elif _hides_failure(caller, view):
        _end_for_eviction(caller, view.record, is_saved=False)
        return
    else:
        _wait_until_unused(caller)
        if caller.request.stay:  # without an answer, it would ask a second time
            send(caller.connection, "none")

    is_first_pod = caller.container.namespace and caller.tree == 0
    if is_first_pod and caller.settings.cluster:
        caller.connection.shutdown(socket.SHUT_WR)  # the container need not wait for the store
        with dropping(CwError):  # the job's next pod then asks the nodes
            _release_hosts(caller)
    elif caller.settings.cluster is None:
        caller.connection.shutdown(socket.SHUT_WR)
        _publish_end(caller)


def _publish_end(caller: StandbyClient) -> None:
    # Slow to import.
    from cw_snapshot.coordinator.config.open_repository import open_repository
    from cw_snapshot.coordinator.records.jobs.run_place import publish_place

    with dropping(CwError):
        publish_place(open_repository(caller.settings), caller.store, caller.job)


def _was_harmed(caller: StandbyClient, record: JobRecord) -> bool:
    """Return whether a take has ended a wrapped pod's job. Wait for as long as that may still turn out."""
    if not (caller.request.run and caller.request.number):
        return False
    mark = HarmMark.read(record)
    while mark.is_in_use:
        runtime.sleep(deadlines.POLL.total_seconds())
        mark = HarmMark.read(record)
    if mark.line:
        caller.log(mark.line)
    return bool(mark.line)


def _is_evicted(caller: StandbyClient, *, is_saved: bool) -> bool:
    request = caller.request
    return bool(request.run) and (is_saved or request.leaving or request.returns)


def _end_for_eviction(caller: StandbyClient, record: JobRecord, *, is_saved: bool) -> None:
    """Let a wrapped pod exit if it is being evicted. Any other pod stays and waits for its run to go on,
    because its exit would count as a failure, or as a success.
    """
    mark_left(record)  # it has not ended by itself, whatever its status
    if is_saved:
        caller.log(f"{caller.job} was saved, and resumes once all its pods are there")
        send(caller.connection, "saved")
    if caller.request.leaving:
        if not is_saved:
            _wait_until_unused(caller)
        send(caller.connection, "none")
        caller.connection.shutdown(socket.SHUT_WR)
    # Release the hosts before answering `again`. This standby's next restore lists new hosts under the same
    # standby's name, and those must not be released.
    if caller.tree == 0:
        from cw_snapshot.coordinator.standby.unchanged import run_notes  # slow to import

        with dropping(CwError):
            ended_by = _release_hosts(caller)
            if ended_by:
                run_notes.note_end(caller, ended_by)
    if not caller.request.leaving:
        mark_stayed(record)
        send(caller.connection, "again")


def _hides_failure(caller: StandbyClient, view: JobView) -> bool:
    """Return whether a wrapped pod's failure is hidden from its owner."""
    wait_status = caller.request.number
    exit_code = os.WEXITSTATUS(wait_status) if os.WIFEXITED(wait_status) else -os.WTERMSIG(wait_status)
    if not (caller.request.run and is_own_exit(exit_code)):
        return False
    if _has_faulty_node(caller, view):
        return True
    if not _starts_anew(caller, view):
        return False
    caller.log(
        f"{caller.job} has failed soon after it was resumed. It gets an earlier snapshot, or starts anew"
    )
    return True


def _has_faulty_node(caller: StandbyClient, view: JobView) -> bool:
    """Return whether a node has caused a wrapped pod's failure. If that is its own node, the pod is being
    deleted, and `caller` is marked as leaving.
    """
    # A run's only pod would otherwise wait for just a few seconds, which a busy node needs for the import.
    send(caller.connection, "judging")
    from cw_snapshot.coordinator.standby.unchanged.on_fault import faulty_nodes  # slow to import

    with dropping(CwError):  # in doubt, it fails as it would without us
        nodes = faulty_nodes(caller, is_on_trial=lost_work.is_on_trial(view))
        if nodes:
            caller.request = replace(caller.request, leaving=caller.node in nodes)
        return bool(nodes)
    return False


def _starts_anew(caller: StandbyClient, view: JobView) -> bool:
    """Return whether a wrapped pod's failure leads to a start from the top."""
    # A lost peer has made the container stay already.
    if not lost_work.is_on_trial(view):
        return False
    from cw_snapshot.coordinator.standby.unchanged import run_notes  # slow to import

    return run_notes.note_failure_on_trial(caller, view.record.restored_from or "")


def _stays(caller: StandbyClient, record: JobRecord) -> bool:
    from cw_snapshot.coordinator.standby.waiting.stay import reason_to_stay  # gRPC is slow to import

    why = reason_to_stay(caller, record)
    if not why:
        return False
    mark_stayed(record)
    caller.log(f"{caller.job} has ended here, and this container stays: {why}")
    return True


def _wait_until_unused(caller: StandbyClient) -> None:
    """Keep the container while a take reads its shadows, or a migration cleans up in its network."""
    while caller.is_busy():
        runtime.sleep(deadlines.POLL.total_seconds())


def _release_hosts(caller: StandbyClient) -> float | None:
    """Remove the nodes on which a pod's job has ended from its hosts. A node that is drained and then
    switched off must not hold up the job's next pod.

    :returns: a time by which the job had ended on all of them, if it has.
    """
    from cw_snapshot.coordinator.standby.pod_hosts import PodHosts

    ended_by = runtime.time() if caller.alone else None
    hosts = PodHosts.read(caller.settings, caller.job)
    if hosts is None or hosts.standby != caller.place:
        return None if hosts else ended_by
    occupied = set[str]()
    began = runtime.monotonic()
    deadline = began + deadlines.GONE.total_seconds()
    if not caller.alone:
        from cw_snapshot.coordinator.standby.peers import still_occupied  # gRPC is slow to import

        occupied = still_occupied(caller, hosts.nodes)
        while occupied and runtime.monotonic() < deadline:
            runtime.sleep(deadlines.container_poll_seconds(runtime.monotonic() - began))
            occupied = still_occupied(caller, sorted(occupied))
        ended_by = None if occupied else runtime.time()
    hosts.replace(occupied, hosts.standby)
    return ended_by

"""The process that serves one request of one cw-standby. It is a fork (coordinator/node/forked_handlers.py).

The request is `begin` (the container has started), `adopt` (a pod has started its command without the agent),
`notice` (it is being preempted) or `ended` (its job has exited). The reply `note TEXT` goes to the
container's log, and `refused STATUS` makes the standby give up.
"""

from __future__ import annotations

import os
import socket
import sys

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.host.garbage_collection import rare_collections
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node import forked_handlers
from cw_snapshot.coordinator.node.local_socket import credentials
from cw_snapshot.coordinator.node.quotas.connections import claim_slot
from cw_snapshot.coordinator.node.quotas.running_jobs import check_job_limit
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records import audit, requester
from cw_snapshot.coordinator.schedulers.node_lines import error_text
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.service import NODE
from cw_snapshot.errors import CwError, InternalError, LimitError, SystemFailedError


def _serve(caller: StandbyClient) -> None:
    """Pass a standby's request to its handler. The spawner has imported those that its node can need."""
    try:
        claim_slot("begin" if caller.request.kind == "adopt" else caller.request.kind, caller.container.owner)
    except LimitError as error:
        caller.log(str(error))  # without `refused`, the standby asks again
        return
    if caller.request.kind == "begin":
        check_job_limit(caller.settings, caller.container.owner, caller.job)
        with rare_collections(caller.request.trees):
            from cw_snapshot.coordinator.standby.on_begin import handle_begin

            handle_begin(caller)
    elif caller.request.kind == "adopt":
        from cw_snapshot.coordinator.standby.unchanged.on_adopt import handle_adopt

        check_job_limit(caller.settings, caller.container.owner, caller.job)
        handle_adopt(caller)
    elif caller.request.kind == "notice":
        from cw_snapshot.coordinator.standby.on_notice import handle_notice

        handle_notice(caller)
    else:
        from cw_snapshot.coordinator.standby.on_ended import handle_ended

        handle_ended(caller)


def _as_cw_error(error: Exception) -> CwError:
    log_unexpected(error)
    if isinstance(error, CwError):
        return error
    return SystemFailedError(error) if isinstance(error, OSError) else InternalError(what=repr(error))


def main(connection: socket.socket) -> None:
    connection.settimeout(deadlines.STANDBY.total_seconds())
    pid, uid, _ = credentials(connection)
    requester.act_for({"via": "standby", "uid": uid, "pid": pid})
    settings = caller = None
    try:
        settings = load_settings(os.environ, {})
        caller = StandbyClient(connection, settings, os.environ[NODE])
        container = caller.container
        requester.act_for(
            {
                "via": "standby",
                "uid": container.uid,
                "owner": container.owner,
                "pid": caller.peer.pid,
                "container": container.name,
                "pod": container.pod,
            }
        )
        _serve(caller)
    except Exception as error:
        refusal = _as_cw_error(error)
        if settings:
            audit.denied(settings, "standby", refusal, job=caller.job if caller else None)
        send(connection, f"note {error_text(refusal)}")
        # A container that has waited for a rollback in vain exits with the status of its job.
        job_status = caller.stayed.exit_code if caller and caller.stayed else None
        send(connection, f"refused {job_status or refusal.exit_code:d}")
    finally:
        connection.shutdown(socket.SHUT_WR)


def set_up_process() -> None:
    set_up_logging("attendant")
    raise_descriptor_limit()


if __name__ == "__main__":
    from cw_snapshot.coordinator.node.worker import load_criu_messages

    set_up_process()
    load_criu_messages()  # a job of one container is taken and restored in its attendant
    sys.exit(forked_handlers.run(main))

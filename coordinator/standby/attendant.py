"""The process that serves one request of one cw-standby.

python -I -m cw_snapshot.coordinator.standby.attendant FD
"""

from __future__ import annotations

import os
import socket
import sys
import traceback

from cw_snapshot.coordinator.node.local_socket import credentials
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records import audit, requester
from cw_snapshot.coordinator.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.settings import load_settings
from cw_snapshot.coordinator.shares.connections import claim
from cw_snapshot.coordinator.shares.running_jobs import refuse_one_more
from cw_snapshot.coordinator.standby.client import Caller, send
from cw_snapshot.coordinator.standby.service import NODE
from cw_snapshot.errors import CwError, InternalError, LimitError, SystemFailedError


def _serve(caller: Caller) -> None:
    """Imports only what the request needs: the container can't exit before `ended` is answered."""
    try:
        claim(caller.request.kind, caller.container.owner)
    except LimitError as error:
        caller.tell(str(error))  # without `refused`, the standby asks again
        return
    if caller.request.kind == "begin":
        from cw_snapshot.coordinator.standby.on_begin import begin

        refuse_one_more(caller.settings, caller.container.owner, caller.job)
        begin(caller)
    elif caller.request.kind == "notice":
        from cw_snapshot.coordinator.standby.on_notice import save

        save(caller)
    else:
        from cw_snapshot.coordinator.standby.on_ended import end

        end(caller)


def _told(error: Exception) -> CwError:
    if isinstance(error, CwError):
        return error
    traceback.print_exception(error)
    return SystemFailedError(error) if isinstance(error, OSError) else InternalError(what=repr(error))


def main(connection: socket.socket) -> None:
    connection.settimeout(deadlines.STANDBY.total_seconds())
    pid, uid, _ = credentials(connection)
    requester.act_for({"via": "standby", "uid": uid, "pid": pid})
    settings = caller = None
    try:
        settings = load_settings(os.environ, {})
        caller = Caller(connection, settings, os.environ[NODE])
        container = caller.container
        where = {"pid": caller.peer.pid, "container": container.name, "pod": container.pod}
        requester.act_for({"via": "standby", "uid": container.uid, "owner": container.owner, **where})
        _serve(caller)
    except Exception as error:
        told = _told(error)
        if settings:
            audit.denied(settings, "standby", told, job=caller.job if caller else None)
        send(connection, f"note {told}")
        send(connection, f"refused {told.exit_code:d}")
    finally:
        connection.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    raise_descriptor_limit()
    main(socket.socket(fileno=int(sys.argv[1])))

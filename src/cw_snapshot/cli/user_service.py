"""The agent's side of one command of an ordinary user.

The command is the usual one. It runs as root in a child, which sees only the user's jobs and snapshots and
never touches the connection. This process relays its output, so that no client can make it wait.

    python -I -m cw_snapshot.cli.user_service FD

The agent calls `offer`, which starts this program for each connection, with that connection as FD. `main`
compares the versions, reads the request and forks. The child checks the user's rights (`_admit`) and runs the
command (`_run`). If the request was not read, the child gets the error in its place, and reports it like any
refusal. The parent is the `OutputRelay`. `base/user_client.py` is the client, and describes the packets.

`owner_server.py` starts this program too, for a user of another machine, who may do less (`_admit_owner`).
"""

from __future__ import annotations

import json
import os
import pickle
import re
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

from cw_snapshot._system.build import this_build
from cw_snapshot.cli import main as command_line
from cw_snapshot.cli.base import user_client as packets
from cw_snapshot.cli.base import user_limits
from cw_snapshot.cli.base.command import report_error, wants_json
from cw_snapshot.cli.base.user_rules import (
    FOR_OWNERS,
    ON_OWN_REPOSITORY,
    OnlyForRootError,
    UserRequest,
    check,
)
from cw_snapshot.cli.user_relay import OutputRelay
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.node import caller_confinement, local_socket
from cw_snapshot.coordinator.node.quotas import connections, running_jobs
from cw_snapshot.coordinator.records import audit, requester
from cw_snapshot.coordinator.records.jobs.ids import id_prefixes
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.errors import CwError, ExitCode, SystemFailedError, UsageError
from cw_snapshot.errors.versions import UNSTATED_VERSION, VersionDiffersError

_PASSED_VARIABLES = re.compile(
    r"CW_SNAPSHOT_(MAX_PAUSE|COMPRESSION|PASS_ENV)"
    r"|SLURM_(JOB_(ID|PARTITION|ACCOUNT|USER|END_TIME)|ARRAY_(JOB|TASK)_ID)"
)
"""The pattern of the only variables that the command, run as root, gets from the user's environment.
CW_SNAPSHOT_STRICT_START is handled separately.
"""
_STRICT = "CW_SNAPSHOT_STRICT_START"
_AGENT_VERSION = "CWSNAP_AGENT_VERSION"
"""Tells this program the version of the running agent, whose files an upgrade may have replaced."""
RELAYED_CALLER = "CWSNAP_RELAYED_CALLER"
"""Tells this program, as a `RequesterJson`, for which user of another machine the owner service starts it."""


class TakesSuspendedError(CwError):
    """Owners can't {command} snapshots now, because {why}. Nothing was done.

    Fix: try again later, or ask an administrator.
    """

    code = "takes-suspended"
    exit_code = ExitCode.REFUSED


def offer(path: Path, settings: Settings, config: Path | None) -> None:
    """Start serving ordinary users' commands on this unix socket, until this process ends."""
    command = local_socket.handler_command(__name__)
    handlers = connections.ExecutedHandlers(command, command_environment(settings, config))
    local_socket.serve(path, handlers, user_limits.limits(settings))


def command_environment(settings: Settings, config: Path | None) -> dict[str, str]:
    """Return the environment in which to start this program."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("SUDO_", "SLURM_"))
    }
    environment |= settings.to_environment() | {"CW_SNAPSHOT_TRUST": "false"}
    environment[_AGENT_VERSION] = this_build().version
    if config:
        environment["CW_SNAPSHOT_CONFIG"] = str(config.absolute())
    return environment


def _compare_versions(connection: socket.socket) -> None:
    """Read the client's version, and answer with ours.

    :raises VersionDiffersError: the running agent or the installed files have another version.
    """
    connection.settimeout(connections.REQUEST_SECONDS)
    first_packet = connection.recv(packets.PACKET + 1)
    client_version = packets.version_in(first_packet)
    own_versions = (os.environ.pop(_AGENT_VERSION, UNSTATED_VERSION), this_build().version)
    version = next((own for own in own_versions if own != client_version), client_version)
    # A client that states no version would take this packet for the end, and not show the refusal.
    if client_version != UNSTATED_VERSION:
        connection.send(packets.VERSION + version.encode())
    if version != client_version:
        raise VersionDiffersError(versions={socket.gethostname(): version}, ours=client_version)


def _receive(connection: socket.socket) -> UserRequest:
    request = bytearray()
    deadline = time.monotonic() + connections.REQUEST_SECONDS
    with suppress(TimeoutError):
        while True:
            seconds_left = deadline - time.monotonic()
            if seconds_left <= 0:
                break
            connection.settimeout(seconds_left)
            packet = connection.recv(packets.PACKET + 1)
            if packet == packets.GO:
                return UserRequest.parse(bytes(request))
            if packet[:1] != packets.REQUEST or not packet[1:]:
                raise UsageError(what="the request to the agent is incomplete")
            request += packet[1:]
            if len(request) > user_limits.LARGEST_REQUEST:
                raise UsageError(
                    what="the command line and environment are past the limit on the size of a user's "
                    f"request, {user_limits.LARGEST_REQUEST >> 20} MiB; pass large values in files"
                )
    raise connections.request_timeout_error()


def _admit(peer: local_socket.SocketPeer, request: UserRequest, settings: Settings) -> None:
    """Check that an ordinary user may run the requested command and is within the limits. Then set up this
    process's environment, cgroups and caller context to run it for that user.
    """
    caller_confinement.refuse_non_local_user(peer)
    values = check(command_line.main, request.words, id_prefixes(peer.uid), nodes=settings.user_nodes)
    connections.claim_slot(user_limits.kind_of(request.words[0], values))
    _refuse_other_locations(request)
    _adopt_user_variables(request, settings)

    command = request.words[0]
    if command in ("run", "restore"):
        caller_confinement.refuse_sandbox(peer)
        if not values.get("nodes"):  # with --nodes, each node counts the user's jobs itself
            running_jobs.check_job_limit(settings, of_uid(peer.uid))
    # What these commands start or read is charged to the user's cgroups. A job can make its log any size.
    if command in ("run", "restore", "logs"):
        caller_confinement.join_cgroups(peer)
    cwd_fd = -1
    if command == "run":
        cwd_fd = os.open(f"/proc/{peer.pid}/cwd", os.O_PATH)
    caller_context.current = caller_confinement.caller_context_of(peer, cwd_fd, request.environment)


def _admit_owner(request: UserRequest, settings: Settings) -> None:
    """Check that the user whom a relay has named may run the requested command, and set up this process's
    environment for it. The command gets none of that user's variables.
    """
    from cw_snapshot.coordinator.records.leader import current_leader
    from cw_snapshot.coordinator.records.protection_switch import WHY_STARTED_ANEW, read_switch
    from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
    from cw_snapshot.coordinator.records.store.opening import open_store

    uid = caller_context.identity["uid"]
    # Root's own commands don't come here. Its snapshots, and all of an unknown owner, are not a relay's.
    if uid == 0:
        raise caller_confinement.CallerRefusedError(why="is root", fix="run the command on an admin machine.")
    check(command_line.main, request.words, id_prefixes(uid), commands=FOR_OWNERS)
    store = open_store(settings)
    fleet = SlurmDocuments(store).fleet()
    if fleet and fleet.repository:
        os.environ["CW_SNAPSHOT_REPOSITORY"] = fleet.repository
    _refuse_other_locations(request)

    command = request.words[0]
    # Only the leader measures what the budgets go by.
    if command in ("take", "pin") and not current_leader(store):
        raise TakesSuspendedError(command=command, why="no policy runner leads the cluster")
    # An administrator may have turned it off because takes harm jobs.
    if command == "take" and read_switch(store).is_off:
        raise TakesSuspendedError(command=command, why=WHY_STARTED_ANEW)


def _refuse_other_locations(request: UserRequest) -> None:
    """Refuse a request whose variables name another repository, state directory or cluster. The command has
    the agent's settings, and would silently ignore them.
    """
    for name in ("CW_SNAPSHOT_REPOSITORY", "CW_SNAPSHOT_STATE_DIR", "CW_SNAPSHOT_CLUSTER"):
        value = request.environment.get(name)
        if value and value.rstrip("/") != os.environ.get(name, "").rstrip("/"):
            may_use_own_repository = (
                name == "CW_SNAPSHOT_REPOSITORY" and request.words[0] in ON_OWN_REPOSITORY
            )
            hints = (
                ["to work on that repository with your own rights, name it with --repo"]
                if may_use_own_repository
                else []
            )
            raise OnlyForRootError(what=f"another {name} than the agent's", evidence=hints)


def _adopt_user_variables(request: UserRequest, settings: Settings) -> None:
    """Copy the few variables that a user may set into this process's environment."""
    os.environ |= {
        name: value for name, value in request.environment.items() if _PASSED_VARIABLES.fullmatch(name)
    }
    if not settings.strict_start and _STRICT in request.environment:  # a user can't turn it off
        os.environ[_STRICT] = request.environment[_STRICT]


def _run(
    request_or_error: tuple[local_socket.SocketPeer | None, UserRequest] | Exception,
    settings: Settings,
    result_fd: int,
) -> int:
    """Run the user's command in the child process, or report why it is refused. Return its exit status."""
    if isinstance(request_or_error, Exception):
        # The request is unread, so only the client knows if it had --json. This placeholder has the error
        # sent as a result too, which such a client prints as JSON.
        request = UserRequest(["connect"], {}, wants_result=True)
    else:
        _, request = request_or_error

    def conclude(result: object, *, denied: bool = False) -> None:
        """Audit a refusal, and send the command's result or error to a client that wants it."""
        if isinstance(result, CwError):
            # Another user's job or snapshot is reported as not found, so audit that too.
            may_be_denial = result.exit_code in (ExitCode.NOT_FOUND, ExitCode.NOT_PERMITTED)
            if denied or may_be_denial:
                audit.denied(settings, request.words[0], result)
        if request.wants_result:
            with os.fdopen(result_fd, "wb") as answer:
                pickle.dump(result, answer)

    try:
        if isinstance(request_or_error, Exception):
            raise request_or_error
        peer, _ = request_or_error
        if peer:
            _admit(peer, request, settings)
        else:
            _admit_owner(request, settings)
    except (CwError, OSError) as error:
        refusal = SystemFailedError(error) if isinstance(error, OSError) else error
        conclude(refusal, denied=True)
        return report_error(refusal, as_json=wants_json(request.words))
    sys.argv[1:] = request.words
    return command_line.run(conclude)


def main() -> int:
    connection = socket.socket(fileno=int(sys.argv[1]))
    settings = load_settings(os.environ, {})
    # Log records may be about the machine and other people's jobs, so they go to the agent's own stderr.
    set_up_logging("user-service", stream=os.fdopen(os.dup(2), "w"))
    relayed_caller = os.environ.pop(RELAYED_CALLER, None)
    if relayed_caller:
        requester.act_for(json.loads(relayed_caller))
    else:
        pid, uid, _ = local_socket.credentials(connection)
        requester.act_for({"uid": uid, "via": caller_context.SOCKET, "pid": pid, **requester.login_of(pid)})

    request_or_error: tuple[local_socket.SocketPeer | None, UserRequest] | Exception
    try:
        _compare_versions(connection)
        peer = None if relayed_caller else local_socket.peer_of(connection)
        request_or_error = peer, _receive(connection)
    except (CwError, OSError) as error:
        request_or_error = error

    readers: dict[bytes, int] = {}
    writers: dict[bytes, int] = {}
    for kind in (packets.STDOUT, packets.STDERR, packets.RESULT):
        readers[kind], writers[kind] = os.pipe()
    parent = os.getpid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, {signal.SIGINT})  # until the command starts
    child = os.fork()
    if not child:
        local_socket.die_with(parent, signal.SIGINT)
        connection.close()
        for reader in readers.values():
            os.close(reader)
        os.dup2(writers[packets.STDOUT], 1)
        os.dup2(writers[packets.STDERR], 2)
        return _run(request_or_error, settings, writers[packets.RESULT])

    is_read_only = False
    if not isinstance(request_or_error, Exception):
        _, request = request_or_error
        is_read_only = request.words[0] not in packets.CHANGING
    relay = OutputRelay(
        connection, child, {fd: kind for kind, fd in readers.items()}, is_read_only=is_read_only
    )
    status = relay.until_end()
    if status == -signal.SIGINT:
        status = ExitCode.ABORTED
    elif status < 0:
        status = 128 - status  # 128 plus the signal, as a shell reports it
    relay.finish(status)
    return 0


if __name__ == "__main__":
    sys.exit(main())

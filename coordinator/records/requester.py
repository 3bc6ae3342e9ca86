"""Identifies who requested an operation, for its record and the audit trail."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.operation_records import host

if TYPE_CHECKING:
    from cw_snapshot.coordinator.host.caller_context import RequesterJson

VIA = "CW_SNAPSHOT_VIA"
"""The environment variable in which one of our services, such as the policy runner, passes its name to the
commands that it starts, for the audit trail.
"""
_NO_LOGIN_UID = 0xFFFFFFFF
"""The login uid of a process that belongs to no login session."""


def act_for(caller: RequesterJson) -> None:
    """Set the user on whose behalf this process works. Its operation records and audit lines name that user
    from now on.
    """
    caller_context.identity.clear()  # type: ignore[attr-defined]  # no key is required
    caller_context.identity.update(caller)


def identify_requester(environment: Mapping[str, str] | None = None) -> RequesterJson:
    """Return who asked for the current operation: the user name, uid and host of this command, or of the
    caller that it serves.

    Under sudo, the result also has `sudo_user`. That comes from the variable SUDO_USER, which root can set to
    anything, so it is a hint and not proof.

    :param environment: where to look for SUDO_USER; None for this process's environment.
    """
    uid = caller_context.identity.get("uid", os.getuid())
    sudo_user = (os.environ if environment is None else environment).get("SUDO_USER")
    requester: RequesterJson = {"user": _name(uid), "uid": uid, "host": host()}
    if caller_context.identity:
        return requester | caller_context.identity
    if sudo_user and sudo_user != requester["user"]:
        requester["sudo_user"] = sudo_user
    return requester


def origin() -> RequesterJson:
    """Return how this command was started, for the audit trail: by which service (`via`), in which login
    session, and from which ssh client. Empty if this process works on behalf of another caller.
    """
    if caller_context.identity:
        return {}
    ssh_client = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
    fields: RequesterJson = {"via": os.environ.get(VIA, "command"), **login_of(os.getpid())}
    if ssh_client:
        fields["ssh"] = ssh_client
    return fields


def login_of(pid: int) -> RequesterJson:
    """Return the login uid and session of a process, which su and sudo don't change
    (pam_loginuid(8)), or {}.
    """
    with dropping(OSError, ValueError):
        uid = int(Path(f"/proc/{pid}/loginuid").read_text())
        session = int(Path(f"/proc/{pid}/sessionid").read_text())
        if uid != _NO_LOGIN_UID:
            return {"login_uid": uid, "session": session}
    return {}


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError as error:  # in a container without that user
        log_dropped(error)
        return str(uid)


def format_requester(requester: RequesterJson) -> str:
    """Format a requester for a table, such as `alice (as root)@host`."""
    if not requester:
        return "-"
    user = str(requester.get("user", "?"))
    if requester.get("sudo_user"):
        user = f"{requester['sudo_user']} (as {user})"
    return f"{user}@{requester.get('host', '?')}"

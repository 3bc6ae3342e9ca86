"""Identifies who requested an operation, for its record and the audit trail."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.operation_records import host

VIA = "CW_SNAPSHOT_VIA"
"""The environment variable in which one of our services, such as the policy runner, passes its name to the
commands that it starts, for the audit trail.
"""


def act_for(caller: Mapping[str, Any]) -> None:
    """Set the user on whose behalf this process works. Its operation records and audit lines name that user
    from now on.

    :param caller: the user's `uid`, and `via`: how the request arrived (`socket`, `standby`, `agent` or
        `policy`). It may also say where the request came from (`pid`, `owner`, `container`, `pod`,
        `address`), and give a `user` name, which defaults to that of the uid.
    """
    caller_context.identity.clear()
    caller_context.identity.update(caller)


def identify_requester(environment: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Return who asked for the current operation: the user name, uid and host of this command, or of the
    caller that it serves.

    Under sudo, the result also has `sudo_user`. That comes from the variable SUDO_USER, which root can set to
    anything, so it is a hint and not proof.

    :param environment: where to look for SUDO_USER; None for this process's environment.
    """
    uid = caller_context.identity.get("uid", os.getuid())
    sudo_user = (os.environ if environment is None else environment).get("SUDO_USER")
    requester = {"user": _name(uid), "uid": uid, "host": host()}
    if caller_context.identity:
        return requester | caller_context.identity
    if sudo_user and sudo_user != requester["user"]:
        requester["sudo_user"] = sudo_user
    return requester


def origin() -> dict[str, Any]:
    """Return how this command was started, for the audit trail: by which service (`via`), in which login
    session, and from which ssh client. Empty if this process works on behalf of another caller.
    """
    if caller_context.identity:
        return {}
    ssh_client = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
    return {
        "via": os.environ.get(VIA, "command"),
        **login_of(os.getpid()),
        **({"ssh": ssh_client} if ssh_client else {}),
    }


def login_of(pid: int) -> dict[str, int]:
    """Return the login uid and session of a process, which su and sudo don't change
    (pam_loginuid(8)), or {}.
    """
    with dropping(OSError, ValueError):
        uid, session = (int(Path(f"/proc/{pid}/{name}").read_text()) for name in ("loginuid", "sessionid"))
        if uid != 0xFFFFFFFF:
            return {"login_uid": uid, "session": session}
    return {}


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError as error:  # in a container without that user
        log_dropped(error)
        return str(uid)


def format_requester(found: Mapping[str, Any]) -> str:
    """Format a requester for a table, such as `alice (as root)@host`."""
    if not found:
        return "-"
    user = str(found.get("user", "?"))
    if found.get("sudo_user"):
        user = f"{found['sudo_user']} (as {user})"
    return f"{user}@{found.get('host', '?')}"

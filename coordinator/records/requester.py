"""Who asked for an operation."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator import caller_context
from cw_snapshot.coordinator.records.operation_records import host

VIA = "CW_SNAPSHOT_VIA"
"""Names the service that started a command."""


def act_for(caller: Mapping[str, Any]) -> None:
    """Name the caller whom this process serves, in all its records from now on.

    :param caller: `uid`; `via`, the way in (`socket`, `standby`, `agent`, `policy`); and what else tells
        where the call came from: `pid`, `owner`, `container`, `pod`, `address`. `user` defaults to the uid's.
    """
    caller_context.identity.clear()
    caller_context.identity.update(caller)


def identify_requester(environment: Mapping[str, str] | None = None) -> dict[str, Any]:
    """User, uid and host of this command; `sudo_user` if it runs under sudo.

    sudo's value is only a variable in root's environment: a hint, not proof.

    :param environment: None for ours.
    """
    uid = caller_context.identity.get("uid", os.getuid())
    sudo_user = (os.environ if environment is None else environment).get("SUDO_USER")
    found = {"user": _name(uid), "uid": uid, "host": host()}
    if caller_context.identity:
        return found | caller_context.identity
    if sudo_user and sudo_user != found["user"]:
        found["sudo_user"] = sudo_user
    return found


def origin() -> dict[str, Any]:
    """Where this command comes from; empty if it serves a caller."""
    if caller_context.identity:
        return {}
    ssh = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
    return {"via": os.environ.get(VIA, "command"), **login_of(os.getpid()), **({"ssh": ssh} if ssh else {})}


def login_of(pid: int) -> dict[str, int]:
    """Who logged in to start a process, whatever su and sudo did since (pam_loginuid(8)); empty if nobody."""
    with suppress(OSError, ValueError):
        uid, session = (int(Path(f"/proc/{pid}/{name}").read_text()) for name in ("loginuid", "sessionid"))
        if uid != 0xFFFFFFFF:
            return {"login_uid": uid, "session": session}
    return {}


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # in a container without that user
        return str(uid)


def format_requester(found: Mapping[str, Any]) -> str:
    """For a table: alice (root)@host."""
    if not found:
        return "-"
    user = str(found.get("user", "?"))
    if found.get("sudo_user"):
        user = f"{found['sudo_user']} (as {user})"
    return f"{user}@{found.get('host', '?')}"

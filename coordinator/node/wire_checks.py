"""Check the strings that a coordinator sends, before this node uses them in file paths."""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.local import check_name
from cw_snapshot.errors import UsageError


def check_begin(begin: wire.Begin) -> None:
    """Check that the operation id, job id, snapshot id and other strings in the coordinator's first message
    of an operation are safe to use in file paths.

    :raises BadIdentityError, UsageError: a value could lead out of the folder that it is meant for.
    """
    check_name("name of an operation", begin.operation)
    check_name("job id", begin.job)
    if begin.restore.snapshot:
        check_name("snapshot id", begin.restore.snapshot)
    if begin.restore.manifest:
        check_name("manifest digest", begin.restore.manifest)
    check_folder(begin.restore.redirect_to)


def check_folder(path: str) -> None:
    """Check that a folder from the coordinator is absolute, or empty.

    :raises UsageError: a folder is given, and its meaning depends on where the agent was started.
    """
    if not path:
        return
    if not path.startswith("/") or "\0" in path:
        raise UsageError(what=f"the folder {path!r} is not an absolute path")

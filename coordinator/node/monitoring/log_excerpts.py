"""Reads what a machine's logs have for the report about an operation."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs import files
from cw_snapshot.coordinator.protocol.messages.checkup import LogsAnswer, LogsQuestion

MOST_BYTES = 512 << 10
"""The most to return of each of the two logs. As JSON, both still fit into gRPC's largest message, 4 MiB."""


def answer(_node: str, settings: Settings, question: LogsQuestion) -> LogsAnswer:
    """Return the newest errors, and the newest records that name the operation or its job.

    Errors of all operations are included, because a defect in a background thread belongs to none. So only
    root may ask.
    """
    most_bytes = min(question["bytes"], MOST_BYTES)
    return {
        "errors": files.ERRORS.newest(settings.state_dir, most_bytes),
        "related": files.EVERYTHING.newest(settings.state_dir, most_bytes, tuple(question["naming"])),
    }

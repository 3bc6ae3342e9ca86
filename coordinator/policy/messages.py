"""The runner's messages with hooks, the webhook and helpers. docs/reference/json.md explains the events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from cw_snapshot.coordinator.records.operation_types import OperationResultJson


class CommandReply(OperationResultJson, total=False):
    """What the runner reads of the JSON that a command, or the retention helper, prints."""

    # Of an error:
    code: str
    message: str
    evidence: Sequence[str]
    fix: str
    # Of `verify`, `drill`, `repo prune` or the retention helper:
    problems: list[str]
    deleted: list[str]
    skipped: bool
    freed_bytes: int
    behind: str | None


class EventDetails(TypedDict, total=False):
    """The fields that depend on the kind of event."""

    code: str
    message: str
    evidence: list[str]
    nodes: list[str]
    running: bool
    # The command's `--json` output, passed on whole. With a TypedDict, msgspec would drop the undeclared
    # fields of a saved event.
    take: Mapping[str, Any]
    recover: Mapping[str, Any]
    migrate: Mapping[str, Any]


class PolicyEvent(EventDetails):
    schema: str
    event: str
    job: str
    policy: str
    why: str


class WebhookEvent(PolicyEvent):
    text: str


class WebhookDelivery(TypedDict):
    url: str
    event: WebhookEvent


class RetentionRequest(TypedDict):
    retention: dict[str, object]
    """As in the policy file."""
    timezone: str
    owner: str

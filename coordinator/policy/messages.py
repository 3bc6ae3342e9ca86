"""What the runner sends to hooks, the webhook and its helpers. docs/reference/json.md explains the events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict


class EventDetails(TypedDict, total=False):
    """The fields that depend on the kind of event."""

    code: str
    message: str
    evidence: list[str]
    nodes: list[str]
    running: bool
    # The command's `--json` output, passed on whole:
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


class RetentionRequest(TypedDict, total=False):
    retention: dict[str, object]
    """As in the policy file."""
    timezone: str
    owner: str

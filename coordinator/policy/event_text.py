"""The line of text in a webhook's event. Chat services, such as Slack, show only the field `text`. Pure."""

from __future__ import annotations

from cw_snapshot._text import first_lines
from cw_snapshot.coordinator.policy.messages import PolicyEvent
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines

_MOST_CAUSES = 5
_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})
"""Slack reads `<!channel>` as a mention, and a message may quote what a user has typed."""


def event_text(event: PolicyEvent) -> str:
    """Return one line that says what has happened to which job."""
    line = f"cw-snapshot: job {event['job']}: {_description(event)}"
    return " ".join(line.split()).translate(_ESCAPES)


def _description(event: PolicyEvent) -> str:
    kind = event["event"]
    if kind == "lost":
        causes = first_lines(merge_lines(event["evidence"]), _MOST_CAUSES)
        return f"down: {'; '.join(causes)}"
    if kind == "resolved" and event["running"]:
        return "runs on all its nodes again"
    if kind == "resolved":
        return "is no longer waiting for a recovery: it has ended, or no policy heals it any more"
    if kind == "healed" and event.get("recover"):
        lost_nodes = event["recover"].get("lost_nodes") or ["a node"]
        return f"recovered from the loss of {nodes_text(lost_nodes)}"
    if kind == "healed":
        return "migrated off an unhealthy node"
    if kind == "recovered":
        return "the task that was failing works again"
    if kind == "after":
        return "a snapshot was taken"
    return f"{kind} ({event.get('code')}): {event.get('message')}"

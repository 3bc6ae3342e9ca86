"""What an agent can be asked with `Ask`. A topic's code is loaded at its first question."""

from __future__ import annotations

from importlib import import_module

from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError, ExitCode

_TOPICS: dict[str, str] = {
    "guard": "lease_guard_start:guard",
    "lease": "lease_witness:answer",
    "health": "monitoring.health:readings",
    "cache": "cache_topic:answer",
    "flow-echo": "monitoring.flow_probe:echo",
    "link-close": "monitoring.link_probe:close",
    "link-listen": "monitoring.link_probe:listen",
    "link-measure": "monitoring.link_probe:measure",
    "nics": "monitoring.link_probe:nics",
    "remove": "..records.jobs.removal:answer",
    "sockets": "jobs.socket_count:of_tree",
    "start": "jobs.start_checks:answer",
    "trees": "jobs.inventory:trees",
    "waits": "monitoring.wait_times:of_tree",
}
"""MODULE:FUNCTION, from this package. It takes the node's name, its settings and the question, runs in one of
the agent's threads, and documents its fields."""
FOR_USERS = ("cache", "remove", "sockets")
"""Asked for ordinary users too. As with the store, the command checks whose job it asks about;
`remove` checks again."""


class UnknownTopicError(CwError):
    """The agent knows no questions about {topic!r}.

    Fix: install the same version of cw-snapshot on all nodes, and restart the agents.
    """

    code = "unknown-topic"
    exit_code = ExitCode.REFUSED


def answer(topic: str, node: str, settings: Settings, question: Facts) -> Facts:
    if topic not in _TOPICS:
        raise UnknownTopicError(topic=topic)
    module, function = _TOPICS[topic].split(":")
    found = import_module(module if module.startswith(".") else f".{module}", __package__)
    return dict(getattr(found, function)(node, settings, question))

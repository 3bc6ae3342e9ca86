"""Route the coordinator's questions, which arrive by the agent's gRPC method `Ask`, to the handler of their
topic. A handler's module is loaded at its first question.
"""

from __future__ import annotations

from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages import probes, same_step, topics
from cw_snapshot.coordinator.protocol.messages.checkup import CHECKUP, MACHINE, PORTS, REPOSITORY
from cw_snapshot.coordinator.protocol.messages.containers import CONTAINER, CONTAINER_FLOW
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.topics import TopicHandler
from cw_snapshot.errors import CwError, ExitCode

FOR_USERS = (
    topics.CACHE,
    topics.LISTENERS,
    topics.RANKS,
    topics.REMOVE,
    topics.SOCKETS,
    REPOSITORY,
    same_step.STATUS,
)
"""The kinds of question that an agent also answers when the coordinator acts for a user other than root. The
coordinator checks that the job belongs to that user; before removing a job's records, the agent checks again.
"""


class UnknownTopicError(CwError):
    """The node's agent is too old to answer questions about {topic!r}.

    Fix: install the same version of cw-snapshot on all nodes, and restart the agents.
    """

    code = "unknown-topic"
    exit_code = ExitCode.REFUSED


def answer(topic: str, node: str, settings: Settings, question: JsonObject) -> JsonObject:
    """Answer a coordinator's question to this agent, with the handler of its topic."""
    return _handler(topic)(node, settings, question)


def _handler(topic: str) -> TopicHandler[Any, JsonObject]:
    if topic == topics.CACHE:
        from cw_snapshot.coordinator.node import cache_topic

        return topics.CACHE.answered_by(cache_topic.answer)
    if topic == CONTAINER:
        from cw_snapshot.coordinator.node.jobs import migrating_containers

        return CONTAINER.answered_by(migrating_containers.answer)
    if topic in (topics.CONTAINERS, topics.ROLL_BACK):
        from cw_snapshot.coordinator.node.jobs import rollback_trees

        if topic == topics.ROLL_BACK:
            return topics.ROLL_BACK.answered_by(rollback_trees.mark)
        return topics.CONTAINERS.answered_by(rollback_trees.describe)
    if topic == topics.END_OLDER_COPIES:
        from cw_snapshot.coordinator.node.jobs import older_copies

        return topics.END_OLDER_COPIES.answered_by(older_copies.end)
    if topic == topics.GUARD:
        from cw_snapshot.coordinator.node import lease_guard_start

        return topics.GUARD.answered_by(lease_guard_start.guard)
    if topic == topics.LEASE:
        from cw_snapshot.coordinator.node import lease_witness

        return topics.LEASE.answered_by(lease_witness.answer)
    if topic == topics.LISTENERS:
        from cw_snapshot.coordinator.node.jobs import listeners

        return topics.LISTENERS.answered_by(listeners.answer)
    if topic == topics.RANKS:
        from cw_snapshot.coordinator.node.jobs import rank_states

        return topics.RANKS.answered_by(rank_states.answer)
    if topic == topics.REMOVE:
        from cw_snapshot.coordinator.state.jobs import removal

        return topics.REMOVE.answered_by(removal.answer)
    if topic == topics.SOCKETS:
        from cw_snapshot.coordinator.node.jobs import socket_count

        return topics.SOCKETS.answered_by(socket_count.of_tree)
    if topic == topics.START:
        from cw_snapshot.coordinator.node.jobs import start_checks

        return topics.START.answered_by(start_checks.answer)
    if topic == topics.TREES:
        from cw_snapshot.coordinator.node.jobs import inventory

        return topics.TREES.answered_by(inventory.trees)
    if topic == topics.HEALTH:
        from cw_snapshot.coordinator.node.monitoring import health

        return topics.HEALTH.answered_by(health.readings)
    if topic == topics.WAITS:
        from cw_snapshot.coordinator.node.monitoring import wait_times

        return topics.WAITS.answered_by(wait_times.of_tree)
    if topic == topics.NIC_USE:
        from cw_snapshot.coordinator.node.monitoring import nic_maintenance

        return topics.NIC_USE.answered_by(nic_maintenance.answer)
    if topic in (CHECKUP, PORTS, REPOSITORY):
        from cw_snapshot.coordinator.node.monitoring import checkup

        checks: dict[str, TopicHandler[Any, JsonObject]] = {
            CHECKUP: CHECKUP.answered_by(checkup.checkup),
            PORTS: PORTS.answered_by(checkup.ports),
            REPOSITORY: REPOSITORY.answered_by(checkup.repository),
        }
        return checks[topic]
    if topic == MACHINE:
        from cw_snapshot.coordinator.node.monitoring import machine_checkup

        return MACHINE.answered_by(machine_checkup.answer)
    if topic in (topics.FLOW_ECHO, CONTAINER_FLOW):
        from cw_snapshot.coordinator.node.monitoring import flow_probe

        if topic == CONTAINER_FLOW:
            return CONTAINER_FLOW.answered_by(flow_probe.in_container)
        return topics.FLOW_ECHO.answered_by(flow_probe.echo)
    if topic in (topics.NICS, topics.LINK_LISTEN, topics.LINK_MEASURE, topics.LINK_CLOSE):
        from cw_snapshot.coordinator.node.monitoring import link_probe

        handlers: dict[str, TopicHandler[Any, JsonObject]] = {
            topics.NICS: topics.NICS.answered_by(link_probe.nics),
            topics.LINK_LISTEN: topics.LINK_LISTEN.answered_by(link_probe.listen),
            topics.LINK_MEASURE: topics.LINK_MEASURE.answered_by(link_probe.measure),
            topics.LINK_CLOSE: topics.LINK_CLOSE.answered_by(link_probe.close),
        }
        return handlers[topic]
    if topic == probes.NIC_FACTS:
        from cw_snapshot.coordinator.node.monitoring import link_probe

        return probes.NIC_FACTS.answered_by(link_probe.nic_facts)
    if topic in (probes.PROBE_OPEN, probes.PROBE_START, probes.PROBE_READ, probes.PROBE_STOP):
        from cw_snapshot.coordinator.node.probing import answers

        return answers.HANDLERS[topic]
    if topic.startswith(same_step.STATUS):
        from cw_snapshot.coordinator.node.same_step.answers import HANDLERS

        if topic in HANDLERS:
            return HANDLERS[topic]
    raise UnknownTopicError(topic=topic)

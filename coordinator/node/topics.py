"""Routes the coordinator's questions, which arrive by the agent's gRPC method `Ask`, to their handlers."""

from __future__ import annotations

import pkgutil
from dataclasses import dataclass
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.messages import (
    checkup,
    containers,
    gpu,
    mirror,
    nccl_plugins,
    prefetch,
    probes,
    prune,
    restore,
    same_step,
    slurm,
    surveys,
    topics,
)
from cw_snapshot.coordinator.protocol.messages.checks import check, type_arguments
from cw_snapshot.coordinator.protocol.messages.phase_keys import JsonObject
from cw_snapshot.coordinator.protocol.messages.topics import TopicHandler


@dataclass(frozen=True, slots=True)
class TopicRoute:
    """How an agent answers the questions of one topic."""

    handler: str
    """MODULE:FUNCTION, below `cw_snapshot.coordinator`. An agent loads only the modules that it is asked for.
    """
    for_users: bool = False
    """Whether the agent also answers when the coordinator acts for a user other than root. The coordinator
    checks that the job belongs to that user; before removing a job's records, the agent checks again.
    """
    needs_caller: bool = False
    """Whether the agent puts the caller into the question, as `who`."""

    def load(self) -> TopicHandler[Any, JsonObject]:
        """Import and return the handler."""
        function: TopicHandler[Any, JsonObject] = pkgutil.resolve_name(
            f"cw_snapshot.coordinator.{self.handler}"
        )
        return function


ROUTES: dict[str, TopicRoute] = {
    # Jobs
    restore.CHECK_FILES: TopicRoute("node.jobs.file_check:answer"),
    restore.CHECK_STORED_FILES: TopicRoute("node.checks.stored_files:answer"),
    topics.INCARNATIONS: TopicRoute("node.jobs.inventory:incarnations"),
    topics.LISTENERS: TopicRoute("node.jobs.listeners:answer", for_users=True),
    topics.RANKS: TopicRoute("node.jobs.rank_states:answer", for_users=True, needs_caller=True),
    topics.REMOVE: TopicRoute("records.jobs.removal:answer", for_users=True, needs_caller=True),
    topics.RUNNING_TREES: TopicRoute("node.jobs.inventory:running_trees"),
    topics.SOCKETS: TopicRoute("node.jobs.socket_count:of_tree", for_users=True),
    topics.START: TopicRoute("node.jobs.start_checks:answer"),
    topics.TREES: TopicRoute("node.jobs.inventory:trees"),
    # Containers
    containers.CONTAINER: TopicRoute("node.jobs.migrating_containers:answer"),
    containers.CONTAINER_FLOW: TopicRoute("node.monitoring.flow_probe:in_container"),
    surveys.SURVEY_TURN: TopicRoute("node.jobs.survey_turns:answer"),
    surveys.WAKE: TopicRoute("node.jobs.rollback_trees:wake"),
    topics.CONTAINERS: TopicRoute("node.jobs.rollback_trees:describe"),
    topics.RELEASE_SIGNAL: TopicRoute("node.jobs.held_signals:release"),
    topics.ROLL_BACK: TopicRoute("node.jobs.rollback_trees:mark"),
    # Unchanged Slurm jobs
    slurm.NODE_TAKE: TopicRoute("slurm.node.regular_takes:answer"),
    slurm.SLURM_ADOPT: TopicRoute("slurm.node.task_trees:adopt"),
    slurm.SLURM_CLEAR: TopicRoute("slurm.node.exchange:clear"),
    slurm.SLURM_CONNECTIONS: TopicRoute("slurm.node.connections:find"),
    slurm.SLURM_DETAIN: TopicRoute("slurm.node.old_attempts:detain"),
    slurm.SLURM_RULES: TopicRoute("slurm.node.service:store_rules"),
    slurm.SLURM_SAVE: TopicRoute("slurm.node.saver_start:start_saver"),
    slurm.SLURM_TASKS: TopicRoute("slurm.node.tasks:find", for_users=True),
    slurm.SLURM_TELL: TopicRoute("slurm.node.old_attempts:tell_script"),
    # GPUs
    gpu.GPU_VERDICTS: TopicRoute("node.gpu.stored_verdicts:answer", for_users=True),
    gpu.GPU_WATCH: TopicRoute("node.gpu_harm.causes:answer"),
    gpu.NVLINK_DOMAIN: TopicRoute("node.gpu.nvlink_domains:answer", for_users=True),
    gpu.STORE_GPU_VERDICT: TopicRoute("node.gpu.stored_verdicts:store", needs_caller=True),
    # Leases and caches
    topics.CACHE: TopicRoute("node.cache_topic:answer", for_users=True),
    topics.GUARD: TopicRoute("node.lease_guard_start:guard"),
    topics.LEASE: TopicRoute("node.lease_witness:answer"),
    topics.RENEWALS: TopicRoute("node.lease_witness:renewals", for_users=True),
    prefetch.START_PREFETCH: TopicRoute("node.prefetch.answers:start"),
    prefetch.DROP_PREFETCH: TopicRoute("node.prefetch.answers:drop"),
    # The repository
    prune.PRUNE_FOLDER: TopicRoute("node.folder_pruner:answer"),
    # The node's health
    checkup.CHECKUP: TopicRoute("node.monitoring.checkup:checkup"),
    checkup.LOGS: TopicRoute("node.monitoring.log_excerpts:answer"),
    checkup.MACHINE: TopicRoute("node.monitoring.machine_checkup:answer"),
    checkup.NODE_KIND: TopicRoute("node.monitoring.node_kind:answer"),
    checkup.NODE_MEMORY: TopicRoute("node.monitoring.used_memory:answer"),
    checkup.PORTS: TopicRoute("node.monitoring.checkup:ports"),
    checkup.REPOSITORY: TopicRoute("node.monitoring.checkup:repository", for_users=True),
    topics.HEALTH: TopicRoute("node.monitoring.health:readings"),
    topics.WAITS: TopicRoute("node.monitoring.wait_times:of_tree"),
    # The network
    topics.FLOW_ECHO: TopicRoute("node.monitoring.flow_probe:echo"),
    topics.LINK_CLOSE: TopicRoute("node.monitoring.link_probe:close"),
    topics.LINK_LISTEN: TopicRoute("node.monitoring.link_probe:listen"),
    topics.LINK_MEASURE: TopicRoute("node.monitoring.link_probe:measure"),
    nccl_plugins.NCCL_PLUGINS: TopicRoute("node.monitoring.plugin_users:answer"),
    nccl_plugins.PLUGIN_LINKS: TopicRoute("node.monitoring.plugin_users:links"),
    topics.NIC_USE: TopicRoute("node.monitoring.nic_maintenance:answer", needs_caller=True),
    topics.NICS: TopicRoute("node.monitoring.link_probe:nics"),
    probes.NIC_FACTS: TopicRoute("node.monitoring.link_probe:nic_facts"),
    probes.PROBE_OPEN: TopicRoute("node.probing.answers:open_run"),
    probes.PROBE_READ: TopicRoute("node.probing.answers:read_run"),
    probes.PROBE_START: TopicRoute("node.probing.answers:start_run"),
    probes.PROBE_STOP: TopicRoute("node.probing.answers:stop_run"),
    # The mirror
    mirror.OPEN_MIRROR: TopicRoute("node.mirror.answers:open_mirror"),
    mirror.SET_HOLDER: TopicRoute("node.mirror.answers:set_holder"),
    mirror.MIRROR_STATE: TopicRoute("node.mirror.states:answer", for_users=True, needs_caller=True),
    mirror.CLOSE_MIRROR: TopicRoute("node.mirror.answers:close_mirror"),
    # Same-step recovery
    same_step.STATUS: TopicRoute("node.same_step.answers:status", for_users=True, needs_caller=True),
    same_step.RESCUE: TopicRoute("node.same_step.answers:rescue"),
    same_step.SAVE: TopicRoute("node.same_step.answers:save"),
    same_step.OFFER: TopicRoute("node.same_step.answers:offer"),
    same_step.FETCH: TopicRoute("node.same_step.answers:fetch"),
    same_step.REPLAY: TopicRoute("node.same_step.answers:replay"),
    same_step.OUTCOME: TopicRoute("node.same_step.answers:outcome"),
    same_step.DROP: TopicRoute("node.same_step.answers:drop"),
    same_step.END_WAIT: TopicRoute("node.same_step.waits:end_waits"),
}
_DECLARED_TYPES = {topic: type_arguments(topic) for topic in ROUTES}


def is_for_users(topic: str) -> bool:
    """Return whether an agent answers this topic for a user other than root."""
    return topic in ROUTES and ROUTES[topic].for_users


def answer(topic: str, node: str, settings: Settings, question: JsonObject, caller: JsonObject) -> JsonObject:
    """Answer a coordinator's question to this agent, with the handler of its topic.

    :param caller: for whom the coordinator acts, as the agent has verified it.
    :raises BadMessageError: the question has not the topic's declared type.
    """
    route = ROUTES[topic]
    question_type, _ = _DECLARED_TYPES[topic]
    check(question, question_type, f"The question about {topic!r}")
    if route.needs_caller:
        question = {**question, "who": caller}  # last, so that no question can name another caller
    handler = route.load()
    return handler(node, settings, question)

"""What this node adds to the comparison of a job's folders, in a take and in a restore."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from os.path import realpath

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import FIRST_TASK_LABEL
from cw_snapshot.coordinator.protocol.messages.restore import TimeSinceSnapshot
from cw_snapshot.snapshot.files.changes.footprint import FootprintScope
from cw_snapshot.snapshot.files.changes.report import RestartSetting
from cw_snapshot.snapshot.files.changes.rule import JobGap


def sees_only_local(tree: int, labels: Mapping[str, str]) -> bool:
    """Return whether a tree leaves the shared file systems to another, which has the same command."""
    return tree > 0 and FIRST_TASK_LABEL not in labels


def footprint_scope(settings: Settings, variables: Mapping[str, str], *, only_local: bool) -> FootprintScope:
    """:param variables: those of the tree's root process."""
    return FootprintScope(_our_folders(settings), only_local=only_local, nodes=_nodes_of(variables))


def restart_setting(
    settings: Settings, lost: TimeSinceSnapshot, logs: Sequence[str], variables: Mapping[str, str]
) -> RestartSetting:
    """:param variables: those of the process that waits for the restore."""
    gap = JobGap(
        lost["since"],
        lost["until"],
        lost["restarted_at"] or math.inf,
        has_lost_work=lost["seconds"] > 0,
        queued_at=lost["queued_at"],
    )
    return RestartSetting(gap, _nodes_of(variables), logs, _our_folders(settings))


def _our_folders(settings: Settings) -> list[str]:
    ours = (str(folder) for folder in (settings.state_dir, settings.repository, settings.cache_dir) if folder)
    return [realpath(folder) for folder in ours if folder.startswith("/")]


def _nodes_of(variables: Mapping[str, str]) -> list[str]:
    hostlist = variables.get("SLURM_JOB_NODELIST", "")
    with dropping(ValueError):  # a job may set any variable
        return [hostlist, *node_lists.parse(hostlist)] if hostlist else []
    return []

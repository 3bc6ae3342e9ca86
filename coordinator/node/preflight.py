"""Looking at a tree before a take: what is found, what a take would cost, and the engine that would do it."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path

from cw_snapshot.coordinator.node.expectation import Expectation
from cw_snapshot.coordinator.node.storing import about_room
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.snapshot.cost import job_facts
from cw_snapshot.snapshot.cost.predict import Prediction
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.findings import Finding, refusals
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.memory.journal import Fault
from cw_snapshot.snapshot.take import NodeTake

_NEVER_FORCED = {"own-tree", "not-a-job", "container", "namespace-init"}
"""Refusals of preflight: such a take would stop this command itself or the machine, run a container's
programs as root, or make a snapshot that can't be restored."""


@dataclass(frozen=True, slots=True)
class Looked:
    """A tree as it is now."""

    node: NodeTake
    """Has done its preflight."""
    findings: list[Finding]
    predicted: Prediction


def look(
    tree: Tree,
    kind: type[NodeTake],
    expectation: Expectation,
    settings: Settings,
    *,
    stop: bool,
    name: str = "",
    folder: Path | None = None,
    fault: Fault | None = None,
    spent_seconds: float = 0.0,
) -> Looked:
    """Look at a tree; nothing is stopped.

    :param stop: whether the job is to end with its snapshot.
    :param name: of the operation.
    :param folder: of its record, for logs.
    :param fault: test switch.
    :param spent_seconds: of the take, already.
    """
    facts = job_facts.read(tree)
    limits = deadlines.take_limits(
        deadlines.JobSize(facts.processes, facts.private_bytes),
        settings.max_pause,
        stop=stop,
        gpu_seconds_per_byte=expectation.rates.gpu_seconds_per_byte,
    )
    node = kind(
        tree,
        criu=find_criu(),
        name=name,
        limits=limits,
        log_level=settings.criu_log_level,
        guard_log=folder / "guard.log" if folder else Path(os.devnull),
        fault=fault,
    )
    findings = node.preflight(facts)
    predicted = expectation.of(replace(facts, gpu_bytes=node.gpu_bytes), spent_seconds)
    return Looked(node, [*findings, *about_room(settings, predicted)], predicted)


def refusals_that_stand(findings: list[Finding], *, force: bool) -> list[Finding]:
    """The refusals that `--force` does not override: all without it."""
    return [f for f in refusals(findings) if not force or f.code in _NEVER_FORCED]

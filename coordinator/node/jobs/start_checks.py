"""Check this node before a tree starts or is restored, for anything that would make its takes fail."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.records.jobs.start_findings import from_record, to_record
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.gpu.offer import with_offer_accepted
from cw_snapshot.snapshot.preflight.start import start_checks
from cw_snapshot.snapshot.preflight.start.facts import StartFacts
from cw_snapshot.snapshot.runtimes import lookup

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.records import FindingJson
    from cw_snapshot.coordinator.protocol.messages.topics import StartAnswer, StartQuestion
    from cw_snapshot.coordinator.protocol.node_requests import NodeRestoreRequest
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata


def on_node(environment: Mapping[str, str], *, gpu: bool, restored: bool = False) -> list[Finding]:
    """Return findings about what would make later takes fail, for a tree that is about to run on this node
    outside containers.
    """
    return start_checks.findings(
        StartFacts(environment, gpu, restored, ordinary_user=caller_context.ordinary_uid() is not None)
    )


def in_container(
    pid: int, settings: Settings, environment: Mapping[str, str], *, gpu: bool, restored: bool = False
) -> list[Finding]:
    """Return findings about what would make later takes fail, for a tree that will run in the container of
    process `pid`.
    """
    container = lookup.of_pid(pid)
    return start_checks.findings(
        StartFacts(environment, gpu, restored, container, pid, settings.trusts(container))
    )


def of_restore(
    request: NodeRestoreRequest,
    metadata: TreeMetadata,
    settings: Settings,
    planned: Sequence[Finding] = (),
) -> list[FindingJson]:
    """Return findings about what would make later takes of a restored tree fail, as JSON for the tree's
    record. They come from this node's checks and from the coordinator's request.

    :param planned: the findings of the restore's own plan.
    :raises StartRefusedError: there are findings, and the coordinator or this node sets `strict_start`.
    """
    environment = {}
    for assignment in metadata["processes"][0].get("environment", ()):
        name, _, value = assignment.partition("=")
        environment[name] = value
    environment = with_offer_accepted(environment)
    gpu = "libcwnccl.so" in environment.get("LD_PRELOAD", "")
    if request.into:
        findings = in_container(request.into.pid, settings, environment, gpu=gpu, restored=True)
    else:
        findings = on_node(environment, gpu=gpu, restored=True)
    from_coordinator = request.record["start"]
    strict = settings.strict_start or from_coordinator["strict"]
    job_findings = from_record(from_coordinator["findings"])
    return to_record(request.job, [*job_findings, *findings, *planned], strict=strict)


def is_trusted_with_root(request: NodeRestoreRequest, settings: Settings) -> bool:
    """Return True if a restore goes into a container whose processes could become root by tracing criu, and
    the administrator has accepted that by listing the container's owner in the setting `trusted_owners`.
    """
    if not (request.into and settings.trusted_owners):
        return False
    from cw_snapshot.snapshot.containers.preflight_checks import can_trace_us

    return settings.trusts(lookup.of_pid(request.into.pid)) and can_trace_us(request.into.pid)


def answer(_node: str, settings: Settings, question: StartQuestion) -> StartAnswer:
    """Answer the coordinator's question `start`: findings about what would make later takes fail, for a tree
    that is about to start here.

    :raises StartRefusedError: there are findings, and this node sets `strict_start`.
    """
    findings = on_node(question["environment"], gpu=question["gpu"])
    return {"findings": to_record(question["job"], findings, strict=settings.strict_start)}

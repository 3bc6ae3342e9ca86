"""Looking for findings on this node, before a tree starts or is restored (docs/guides/snapshots.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator import caller_context
from cw_snapshot.coordinator.records.jobs.start_findings import from_record, to_record
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.preflight.start import start_checks
from cw_snapshot.snapshot.preflight.start.facts import StartFacts
from cw_snapshot.snapshot.runtimes import lookup

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.node_requests import NodeRestoreRequest
    from cw_snapshot.coordinator.protocol.transport import Facts


def on_node(environment: Mapping[str, str], *, gpu: bool, restored: bool = False) -> list[Finding]:
    """The findings about a tree outside containers."""
    return start_checks.findings(
        StartFacts(environment, gpu, restored, ordinary_user=caller_context.ordinary_uid() is not None)
    )


def in_container(
    pid: int, settings: Settings, environment: Mapping[str, str], *, gpu: bool, restored: bool = False
) -> list[Finding]:
    """The findings about a tree that comes into the container of this placeholder."""
    container = lookup.of_pid(pid)
    return start_checks.findings(
        StartFacts(environment, gpu, restored, container, pid, settings.trusts(container))
    )


def of_restore(
    order: NodeRestoreRequest,
    metadata: Mapping[str, Any],
    settings: Settings,
    planned: Sequence[Finding] = (),
) -> list[dict[str, Any]]:
    """The findings about the new place of a snapshot's tree, and the lead's, as its record keeps them.

    :param planned: those that the restore's plan has made.
    :raises StartRefusedError: the lead's settings or this node's refuse them.
    """
    words = metadata["processes"][0].get("environment", ())
    environment = dict(word.partition("=")[::2] for word in words)
    gpu = "libcwnccl.so" in environment.get("LD_PRELOAD", "")
    if order.into:
        found = in_container(order.into.pid, settings, environment, gpu=gpu, restored=True)
    else:
        found = on_node(environment, gpu=gpu, restored=True)
    lead = order.record.get("start", {})  # an older one says nothing
    strict = settings.strict_start or bool(lead.get("strict"))
    return to_record(order.job, [*from_record(lead.get("findings", ())), *found, *planned], strict=strict)


def is_trusted_with_root(order: NodeRestoreRequest, settings: Settings) -> bool:
    """Whether a restore goes into a container that could take over criu, and whose owner may."""
    if not (order.into and settings.trusted_owners):
        return False
    from cw_snapshot.snapshot.containers.preflight_checks import can_trace_us

    return settings.trusts(lookup.of_pid(order.into.pid)) and can_trace_us(order.into.pid)


def answer(_node: str, settings: Settings, question: Facts) -> Facts:
    """The `findings` about a tree of `job` with this `environment`, and `gpu` for --gpu.

    :raises StartRefusedError: this node's own settings refuse them.
    """
    found = on_node(question["environment"], gpu=question["gpu"])
    return {"findings": to_record(question["job"], found, strict=settings.strict_start)}

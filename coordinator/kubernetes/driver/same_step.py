"""Decides whether a run starts with the same-step hook and a mirror (docs/guides/same-step.md). Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from cw_snapshot.coordinator.protocol.messages.mirror import parse_budget
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRunRecord
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason

SAME_STEP_ANNOTATION = "cw-snapshot/same-step"
MIRROR_ANNOTATION = "cw-snapshot/mirror"
_LONGEST_SHOWN = 200


def with_annotations(record: PodRunRecord, pod: Any, owner: Any) -> PodRunRecord:
    """Return a run's first record with what a pod, or any pod template of the run's owner, asks for.

    The run's first pod decides for all. Without the owner's other templates, the result would depend on
    whether that is a Master or a Worker.
    """
    if record.reason or record.run.size < 2:  # it is not protected, or no rank would survive
        return record
    try:
        mirror = max(map(parse_budget, _values_of(MIRROR_ANNOTATION, pod, owner)), default=0)
    except ValueError as error:
        return PodRunRecord(record.run, UnprotectedReason("invalid-mirror", str(error)[:_LONGEST_SHOWN]))
    asks_for_hook = any(text.lower() == "true" for text in _values_of(SAME_STEP_ANNOTATION, pod, owner))
    return replace(record, same_step=asks_for_hook or mirror > 0, mirror=mirror)


def _values_of(annotation: str, pod: Any, owner: Any) -> Iterator[str]:
    for template in (pod, *_pod_templates(owner)):
        annotations = (template.get("metadata") or {}).get("annotations") or {}
        if annotation in annotations:
            yield str(annotations[annotation])


def _pod_templates(part: Any) -> Iterator[Any]:
    """Yield the pod templates in a part of an owner. Each kind of owner has them at another depth."""
    if isinstance(part, list):
        for inner in part:
            yield from _pod_templates(inner)
    elif isinstance(part, dict):
        spec = part.get("spec")
        if isinstance(spec, dict) and "containers" in spec:
            yield part
        else:
            yield from _pod_templates(list(part.values()))

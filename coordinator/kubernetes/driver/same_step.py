"""Decides whether a run starts with the same-step hook (docs/guides/same-step.md). Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from cw_snapshot.coordinator.records.kubernetes.run_record import PodRun

SAME_STEP_ANNOTATION = "cw-snapshot/same-step"


def asks_for_same_step(run: PodRun, pod: Any, owner: Any) -> bool:
    """Return whether a pod, or any pod template of its run's owner, has the annotation.

    The run's first pod decides for all. Without the owner's other templates, the result would depend on
    whether that is a Master or a Worker.
    """
    if run.size < 2:  # no rank would survive
        return False
    for template in (pod, *_pod_templates(owner)):
        annotations = (template.get("metadata") or {}).get("annotations") or {}
        if str(annotations.get(SAME_STEP_ANNOTATION)).lower() == "true":
            return True
    return False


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

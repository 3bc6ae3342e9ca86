"""Has the node's agent fetch a new pod's snapshot, from the moment at which the pod's volume is mounted.

Invariant: no pod waits for any of this.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission.runs import member_of
from cw_snapshot.coordinator.kubernetes.admission.wrapping import is_wrapped, quantity, training_container
from cw_snapshot.coordinator.kubernetes.driver.decisions import rest_seconds
from cw_snapshot.coordinator.kubernetes.driver.run_control import PodRunControl
from cw_snapshot.coordinator.schedulers.kubernetes.pods import pod_path
from cw_snapshot.coordinator.standby.unchanged.arrivals import PodArrival, PodArrivals
from cw_snapshot.errors import CwError


class PodPrefetches:
    """The prefetches of one node's pods. Thread-safe."""

    def __init__(self, control: PodRunControl, state_dir: Path) -> None:
        self._control = control
        self._arrivals = PodArrivals(state_dir)
        self._pods: dict[Path, tuple[str, str]] = {}
        """The namespace and name of each pod that may still want its snapshot, by its volume."""

    def begin(self, volume: Path, namespace: str, pod: str) -> None:
        """Return at once."""
        self._pods[volume] = namespace, pod
        runtime.start_thread(self._announce, volume, namespace, pod, name="prefetch")

    def end_for_volume(self, volume: Path) -> None:
        pod = self._pods.get(volume)
        if pod:
            self.end(*pod)

    def end(self, namespace: str, pod: str) -> None:
        """Drop a pod's prefetch, if it has one. A start from the top may need the link for its checkpoint."""
        for volume, name in list(self._pods.items()):
            if name == (namespace, pod):
                self._pods.pop(volume, None)
        with dropping(OSError):
            self._arrivals.mark(namespace, pod).unlink(missing_ok=True)

    def _announce(self, volume: Path, namespace: str, pod: str) -> None:
        with dropping(CwError, OSError):
            arrival = self._await_save(volume, namespace, pod)
            if arrival:
                self._arrivals.announce(arrival)
                if volume not in self._pods:  # `end` may have come before the mark
                    self.end(namespace, pod)

    def _await_save(self, volume: Path, namespace: str, name: str) -> PodArrival | None:
        """Return what a pod will be resumed from; None if a prefetch would not help.

        A Job makes the next pod while the old one is being saved, and an older snapshot is of little use.
        """
        arrived_at = runtime.time()
        read = partial(self._control.api.get, parse=dict, cached=False)
        pod = read(pod_path(namespace, name))
        if pod is None or not is_wrapped(pod):
            return None
        member = member_of(pod, read)
        while not member.reason and volume in self._pods:
            record = self._control.documents.find(namespace, member.run.name)
            if record is None or record.reason or record.run.template != member.run.template:
                return None
            generation = record.generation
            is_restored = generation.restoring_at or generation.since > arrived_at
            if generation.state != "adopted" or generation.objection or is_restored:
                return None
            save = generation.save
            if not (save and save.at_time(runtime.time()).is_open):
                arrival = PodArrival(namespace, name, record.job, member.rank, _memory_limit(pod))
                return arrival if generation.may_have_snapshot else None
            runtime.sleep(rest_seconds(record.run.size))
        return None


def _memory_limit(pod: Any) -> int:
    resources = pod["spec"]["containers"][training_container(pod)].get("resources") or {}
    limit = (resources.get("limits") or {}).get("memory")
    return int(quantity(limit)) if limit else sys.maxsize

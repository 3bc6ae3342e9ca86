"""The leading runner's loop for requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.admission.annotations import LONGEST_VALUE, REQUEST
from cw_snapshot.coordinator.kubernetes.admission.wrapping import annotations_of
from cw_snapshot.coordinator.kubernetes.runner.requests.actions import RequestAction, RequestContext
from cw_snapshot.coordinator.kubernetes.runner.requests.queue import (
    MOST_PENDING,
    AnnotatedRequest,
    RequestQueue,
)
from cw_snapshot.coordinator.kubernetes.runner.requests.watch import WorkloadWatch
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.schedulers.kubernetes.events import (
    EventReason,
    EventSubject,
    post_once,
)

MOST_OF_NAMESPACE = 4
"""How many requests of one namespace are carried out at once. Each namespace has threads of its own."""


class RequestService:
    """For one leadership.

    :param context: returns the runner's present settings and policy.
    """

    def __init__(self, store: ClusterStore, context: Callable[[], RequestContext]) -> None:
        self._context = context
        self._api = context().api
        self._queue = RequestQueue(store)
        self._watches = [
            WorkloadWatch(
                self._api,
                owner.path(),
                partial(self._note_workload, owner.name),
                partial(self._note_gone, owner.name),
            )
            for owner in OWNERS
        ]
        self.working: dict[EventSubject, Future[None]] = {}

    def poll(self) -> None:
        """Read the new requests, and begin those whose turn it is. One that has raised is begun again."""
        for watch in self._watches:
            try:
                watch.poll()
            finally:
                self._begin()

    def _note_workload(self, kind: str, workload: Any) -> None:
        metadata = workload["metadata"]
        subject = EventSubject(kind, metadata["namespace"], metadata["name"], metadata["uid"])
        value = annotations_of(workload).get(REQUEST, "").strip()[:LONGEST_VALUE]
        version = int(metadata["resourceVersion"])
        if not self._queue.note_annotation(subject, value, version):
            text = f"{value}: {MOST_PENDING} earlier requests are still waiting. Fix: ask again later"
            post_once(self._api, subject, EventReason.REQUEST_FAILED, text, f"{version}-0")

    def _note_gone(self, kind: str, is_gone: Callable[[str], bool]) -> None:
        for requests in self._queue.all():
            if requests.subject.kind == kind and is_gone(requests.subject.uid):
                self._queue.note_deletion(requests.subject)

    def _begin(self) -> None:
        self.working = {subject: work for subject, work in self.working.items() if not work.done()}
        busy = Counter(subject.namespace for subject in self.working)
        waiting = (requests for requests in self._queue.all() if requests.pending)
        for requests in sorted(waiting, key=lambda requests: requests.pending[0].number):
            subject = requests.subject
            if subject not in self.working and busy[subject.namespace] < MOST_OF_NAMESPACE:
                busy[subject.namespace] += 1
                self.working[subject] = runtime.in_background(
                    partial(self._carry_out, subject, requests.pending[0])
                )

    def _carry_out(self, subject: EventSubject, request: AnnotatedRequest) -> None:
        answer = request.answer
        if answer is None:
            action = RequestAction(self._context(), subject, request, partial(self._queue.advance, subject))
            answer = action.answer()
            if answer is None:
                return
            request = replace(action.request, answer=answer)
        reason = EventReason.REQUEST_DONE if answer.is_done else EventReason.REQUEST_FAILED
        for index, text in enumerate(answer.texts):
            post_once(self._api, subject, reason, text, f"{request.number}-{index}")
        self._queue.advance(subject, request, None)

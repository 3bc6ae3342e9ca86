"""Holds (exclusive claims on a key), built from Kubernetes' Lease objects.

There are two kinds of Lease. A process that has holds keeps one *session* Lease, and renews it every 2 s.
Each hold is another Lease, which names that session, and counts for as long as the session exists. So a
thousand holds need only one renewal. A hold's Lease also has a random *write id*, by which its process tells
it from an earlier hold of its own on the same key.

Kubernetes lets no Lease expire. So a process that meets a hold judges the hold's session itself:

- The session is gone: the hold is free.
- Its time of renewal is recent (it is *fresh*): the hold counts.
- Otherwise it is *overdue*, and is watched. If it is renewed, the hold counts. If it stays unchanged for
  `TERM`, the watcher deletes it.

That deletion names the version that was watched, so either it or a renewal wins, never both. No comparison of
two machines' clocks ends a session.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreUnreachableError,
    Hold,
    HoldLostError,
    StoreConflictError,
    busy_error,
    this_process,
)
from cw_snapshot.coordinator.records.store.kubernetes.objects import (
    KubernetesObject,
    NamespacedObjects,
    object_name,
)

TERM = timedelta(seconds=10)
_RENEWAL = TERM / 5
_FRESH = TERM / 2
"""A session that says that it was renewed within this time counts as alive without being watched. A wrong
clock therefore costs only time: a living session is watched until its next renewal, or a dead one lasts while
it seems fresh.
"""
_WATCH_INTERVAL = _RENEWAL / 4
_REMEMBERED = 3 * TERM
_WHO = "cw-snapshot/who"
_ROLE = "cw-snapshot/role"


@dataclass(slots=True)
class _LeaseSession:
    """This process's session."""

    lease: KubernetesObject
    renewed: float
    """The monotonic time at which the last successful renewal was sent."""
    writes: set[str] = field(default_factory=set)
    """The ids of the writes that have made its present holds, or are making them."""
    unreleased: set[str] = field(default_factory=set)
    """The names of Leases that may still name this session although their hold has ended."""
    ended: threading.Event = field(default_factory=threading.Event)


@dataclass(frozen=True, slots=True)
class _LeaseHold:
    key: str
    session: _LeaseSession

    def check(self) -> None:
        if self.session.ended.is_set():
            raise HoldLostError(key=self.key)


class KubernetesHolds:
    """The holds of a namespace. The first call that meets a dead process's hold blocks for up to TERM."""

    def __init__(self, leases: NamespacedObjects) -> None:
        self._leases = leases
        self._own = _OwnSession(leases)
        self._judge = _SessionJudge(leases)

    def holder(self, key: str) -> str | None:
        _, holder = self._examine(object_name(key))
        return holder

    @contextmanager
    def hold(self, key: str, who: str) -> Iterator[Hold]:
        """Hold a key for the block, or raise BusyError. The loop repeats only after a lost race for it."""
        name = object_name(key)
        while True:
            old_lease, holder = self._examine(name)
            if holder is not None:
                raise busy_error(key, holder)
            write_id = secrets.token_hex(8)
            session = self._own.join(write_id)
            version = None
            lease_may_exist = True
            try:
                try:
                    version = self._take(key, who, old_lease, session, write_id)
                except StoreConflictError as error:  # another process was faster: look again
                    log_dropped(error)
                    lease_may_exist = False
                    continue
                yield _LeaseHold(key, session)
                return
            finally:
                # Without a version we can't delete the Lease here. But unless our write was refused, it may
                # have created one. `leave` then notes it for `_release_late`.
                if version is not None:
                    is_released = _release(self._leases, name, version)
                    lease_may_exist = not is_released
                self._own.leave(session, write_id, unreleased=name if lease_may_exist else None)

    def _take(
        self, key: str, who: str, old: KubernetesObject | None, session: _LeaseSession, write_id: str
    ) -> str:
        """Create a hold's Lease, or replace the `old` one that nobody holds. Return the new version."""
        # With an owner, Kubernetes' garbage collector deletes the holds of a session that has ended.
        owner = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "name": session.lease.name,
            "uid": session.lease.uid,
        }
        metadata: dict[str, object] = {"annotations": {_WHO: who}, "ownerReferences": [owner]}
        version = None
        if old:
            version = old.version
            metadata["uid"] = old.uid  # without the uid, replacing a Lease that is gone would create it
        spec = {"holderIdentity": session.lease.name}
        return self._leases.put(key, spec, version, write_id, **metadata).version

    def _examine(self, name: str) -> tuple[KubernetesObject | None, str | None]:
        """Return a hold's Lease if there is one, and who has the hold if anybody does."""
        try:
            hold = self._leases.get(name)
            if hold and self._is_held(hold):
                return hold, hold.annotations.get(_WHO, "")
            return hold, None
        except ClusterStoreUnreachableError:
            self._judge.restart_timing()
            raise

    def _is_held(self, hold: KubernetesObject) -> bool:
        name = _session_of(hold)
        if self._own.has_ended(hold):
            return False
        return bool(name) and self._judge.await_verdict(name)


class _OwnSession:
    """Keeps this process's session alive for as long as it has holds."""

    def __init__(self, leases: NamespacedObjects) -> None:
        self._leases = leases
        self._session: _LeaseSession | None = None
        self._session_lock = threading.Lock()

    def has_ended(self, hold: KubernetesObject) -> bool:
        """Return whether a Lease is that of a hold of ours which has ended, but could not be deleted."""
        session = self._session
        if session is None or _session_of(hold) != session.lease.name:
            return False
        return session.ended.is_set() or hold.write not in session.writes

    def join(self, write_id: str) -> _LeaseSession:
        """Add a hold, by the id of its write, to our session. Begin a session if we have none."""
        with self._session_lock:
            session = self._session
            if session and time.monotonic() - session.renewed > _FRESH.total_seconds():
                self._renew(session)  # we may have been stopped, and the session deleted
            if session is None or session.ended.is_set():
                key = f"sessions/{secrets.token_hex(8)}"
                started_at = time.monotonic()
                spec = {"holderIdentity": this_process(), "leaseDurationSeconds": TERM.seconds, **_renewal()}
                lease = self._leases.put(key, spec, None, labels={_ROLE: "session"})
                session = _LeaseSession(lease, renewed=started_at)
                self._session = session
                threading.Thread(target=self._keep_alive, args=(session,), name="holds", daemon=True).start()
            session.writes.add(write_id)
            return session

    def leave(self, session: _LeaseSession, write_id: str, unreleased: str | None) -> None:
        """Remove a hold from our session, and end the session if that was its last hold.

        :param unreleased: the name of the hold's Lease, if that may still exist.
        """
        with self._session_lock:
            session.writes.discard(write_id)
            if unreleased:
                session.unreleased.add(unreleased)
            if session.writes:
                return
            session.ended.set()
        # If the hold could not be released, the server is away. Others will delete the unrenewed session.
        if not unreleased:
            _release(self._leases, session.lease.name)

    def _keep_alive(self, session: _LeaseSession) -> None:
        while not session.ended.wait(_RENEWAL.total_seconds()):
            with dropping(ClusterStoreUnreachableError):
                self._renew(session)
                self._release_late(session)

    def _renew(self, session: _LeaseSession) -> None:
        started_at = time.monotonic()
        still_exists = self._leases.patch(session.lease.name, _renewal())
        if still_exists:
            session.renewed = started_at
        else:
            session.ended.set()

    def _release_late(self, session: _LeaseSession) -> None:
        """Delete the Leases of holds that have ended while the server was away. They would otherwise count
        for as long as our other holds keep the session alive.
        """
        for name in session.unreleased.copy():
            lease = self._leases.get(name)
            if lease and _is_left_over(lease, session):
                is_released = _release(self._leases, name, lease.version)
                if not is_released:
                    continue
            session.unreleased.discard(name)


class _SessionJudge:
    """Finds out whether sessions live, and deletes the dead ones."""

    def __init__(self, leases: NamespacedObjects) -> None:
        self._leases = leases
        self._first_seen: dict[tuple[str, str], float] = {}
        """When we first saw a session's version, in monotonic seconds, by its name and that version."""
        self._first_seen_lock = threading.Lock()

    def restart_timing(self) -> None:
        """Call this in an outage. Nobody can renew then, so that time must not count against any session."""
        with self._first_seen_lock:
            self._first_seen.clear()

    def await_verdict(self, name: str) -> bool:
        """Return whether a session lives. An overdue one is watched until it is renewed or deleted."""
        first_reading: KubernetesObject | None = None
        while True:
            session = self._leases.get(name)
            if not session:
                break
            was_deleted = self._end_if_unchanged(session)
            if was_deleted:
                break
            was_renewed = first_reading is not None and session.version != first_reading.version
            if _seems_fresh(session) or was_renewed:
                return True
            if first_reading is None:
                first_reading = session
                self._sweep()  # time all overdue sessions now, or each dead one would cost its own TERM
            time.sleep(_WATCH_INTERVAL.total_seconds())
        has_watched = first_reading is not None
        if has_watched:
            self._sweep()  # the other overdue sessions have been timed meanwhile
        return False

    def _sweep(self) -> None:
        """Start timing every overdue session, and delete those that have been unchanged for a term."""
        for session in self._leases.select(_ROLE, "session"):
            if not _seems_fresh(session):
                self._end_if_unchanged(session)

    def _end_if_unchanged(self, session: KubernetesObject) -> bool:
        """Delete a session if we first saw this version of it a term ago. Return whether that happened."""
        with self._first_seen_lock:
            now = time.monotonic()
            oldest = now - _REMEMBERED.total_seconds()
            self._first_seen = {
                version: seen_at for version, seen_at in self._first_seen.items() if seen_at > oldest
            }
            since = self._first_seen.setdefault((session.name, session.version), now)
        if now - since < TERM.total_seconds():
            return False
        return self._leases.remove(session.name, session.version)


def _release(leases: NamespacedObjects, name: str, version: str | None = None) -> bool:
    """Delete a Lease unless it has changed. Return whether the server has answered."""
    try:
        leases.remove(name, version)
    except ClusterStoreUnreachableError as error:
        log_dropped(error)
        return False
    return True


def _session_of(hold: KubernetesObject) -> str:
    return str(hold.content.get("holderIdentity", ""))


def _is_left_over(hold: KubernetesObject, session: _LeaseSession) -> bool:
    """Return whether a Lease names our session, but is none of that session's present holds."""
    return _session_of(hold) == session.lease.name and hold.write not in session.writes


def _renewal() -> dict[str, str]:
    return {"renewTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")}


def _seems_fresh(session: KubernetesObject) -> bool:
    with dropping(KeyError, TypeError, ValueError):
        return abs(datetime.now(UTC) - datetime.fromisoformat(session.content["renewTime"])) < _FRESH
    return False

"""Which policy runner leads a cluster, and the check that keeps a former leader from changing anything.

The runner that has the hold `HOLD` in the cluster store leads. But it may be suspended, and wake up after
its hold has expired. So each new leader also writes a new *term*, a text that identifies its time as leader,
into the document `KEY`. The leader's writes and commands check that their term is still there.
"""

from __future__ import annotations

import os

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.store.interface import ClusterStore, ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import CwError, ExitCode

HOLD = "policy/leader"
KEY = "policy/leader.json"
TERM = "CW_SNAPSHOT_LEADER_TERM"
"""The environment variable in which the leader passes its term to the commands that it starts."""


class NotLeaderError(CwError):
    """The policy runner that began this work no longer leads. Nothing was changed.

    Fix: none is needed; the new leader does the work.
    """

    code = "not-leader"
    exit_code = ExitCode.REFUSED


def current_leader(store: ClusterStore) -> str | None:
    """Return the machine and pid of the policy runner that leads, or None if none does."""
    return store.holder(HOLD)


def check_term(store: ClusterStore, term: str) -> None:
    """Raise NotLeaderError if another term has begun since `term`."""
    stored = store.get(KEY)
    if stored is None or stored.document.get("term") != term:
        raise NotLeaderError


def require_term(store: ClusterStore) -> None:
    """In a command that a leader has started, raise NotLeaderError if that runner no longer leads.

    Call it right after getting a hold on the job. No later check is needed: if another command takes that
    hold over, the store and the nodes refuse this one (docs/internals/job-records.md).
    """
    term = os.environ.get(TERM)
    if term and store.shared:
        check_term(store, term)


def require_leader(settings: Settings) -> None:
    """As :func:`require_term`, for a command that holds no job. The check passes while the store is away."""
    if TERM in os.environ:
        with dropping(ClusterStoreUnreachableError):
            require_term(open_store(settings))

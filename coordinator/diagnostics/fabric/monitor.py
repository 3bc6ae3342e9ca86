"""The verdict of the probes that are always on, for `links`, the status page and the policy runner.

Quick to import: a cluster without probes pays one read of its store, and loads neither numpy nor gRPC for it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.protocol.messages.probes import ALWAYS_ON_KEY
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import CwError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import NetworkVerdict

WINDOW_SECONDS = 60.0
"""How far the status page and the policy runner look back."""
RUNNER_INTERVAL = timedelta(seconds=30)
"""How often a policy runner reads the probes for its metrics."""


def is_always_on(settings: Settings) -> bool:
    return settings.cluster is not None and open_store(settings).get(ALWAYS_ON_KEY) is not None


def read_verdict(
    settings: Settings, seconds: float = WINDOW_SECONDS, required: Collection[str] = ()
) -> NetworkVerdict | None:
    """Judge the last `seconds` of the probes; None if they are off. See `run.always_on_verdict`."""
    if not is_always_on(settings):
        return None
    from cw_snapshot.coordinator.diagnostics.fabric.run import always_on_verdict

    return always_on_verdict(settings, seconds, required)


@dataclass(frozen=True, slots=True)
class LatestVerdict:
    """One try to read the probes. With neither a verdict nor a problem, they are off."""

    verdict: NetworkVerdict | None = None
    problem: str = ""
    at: float = 0.0
    """When the verdict was reached, in seconds since 1970."""


class FabricMonitor:
    """Keeps the newest reading of the probes.

    :param log: gets each new reason why they can't be read.
    """

    def __init__(
        self, read: Callable[[], NetworkVerdict | None], log: Callable[[str], None] = lambda _: None
    ) -> None:
        self._read = read
        self._log = log
        self._read_lock = threading.Lock()
        self._read_at: float | None = None
        """When the newest reading began, on the monotonic clock."""
        self._follower: threading.Thread | None = None
        self.newest = LatestVerdict()

    def fresh(self, age: timedelta) -> LatestVerdict:
        """Return a reading that began at most `age` before this call, and wait for one if need be. Callers
        share it. Never raises.
        """
        oldest = time.monotonic() - age.total_seconds()
        with self._read_lock:
            if self._read_at is None or self._read_at < oldest:
                self._read_at = time.monotonic()
                previous = self.newest
                self.newest = self._try_to_read(were_on=bool(previous.verdict or previous.problem))
                if self.newest.problem not in ("", previous.problem):
                    self._log(self.newest.problem)
            return self.newest

    def follow(self, interval: timedelta, wanted: Callable[[], bool] = lambda: True) -> None:
        """From now on, renew `newest` in a thread: every `interval`, while that is `wanted`."""

        def renew() -> None:
            while True:
                if wanted():
                    self.fresh(interval)
                time.sleep(interval.total_seconds() / 10)

        self._follower = threading.Thread(target=renew, name="fabric", daemon=True)
        self._follower.start()

    def cpu_seconds(self) -> float:
        """Return the CPU time that the thread of `follow` has used."""
        thread_id = self._follower.ident if self._follower else None
        return time.clock_gettime(time.pthread_getcpuclockid(thread_id)) if thread_id else 0.0

    def _try_to_read(self, *, were_on: bool) -> LatestVerdict:
        try:
            return LatestVerdict(self._read(), at=time.time())
        except Exception as error:  # its callers have other work, which must go on
            log_unexpected(error)
            if isinstance(error, ClusterStoreUnreachableError) and not were_on:
                return LatestVerdict()  # the cluster may have no probes at all
            why = error.message if isinstance(error, CwError) else f"{type(error).__name__}: {error}"
            return LatestVerdict(problem=f"the network's probes can't be read: {why}")

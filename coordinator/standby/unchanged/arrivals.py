"""How a node's driver tells its agent that a pod of a saved run has come, so that the agent prefetches.

The driver knows that first, when it mounts the pod's volume: before the image is pulled and init containers
run. But it has no access to the repository. Both use the folder `arrivals` of the state directory:

- `agent` is a named pipe. Each line is a `PodArrival`, as a JSON list. Without an agent it is lost.
- Each other file is a pod's mark. The packs are wanted as long as that exists.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.directory import make_private_dir

_PREFETCHER = f"{__package__}.prefetcher"
_PIPE = "agent"


class PodArrival(NamedTuple):
    namespace: str
    pod: str
    job: str
    rank: int
    memory_bytes: int
    """The limit of its training container."""


class PodArrivals:
    """The folder. Its methods raise `OSError` or `NoStateDirError`."""

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "arrivals"

    def mark(self, namespace: str, pod: str) -> Path:
        return self._folder / digest(f"{namespace}/{pod}")

    def announce(self, arrival: PodArrival) -> None:
        """Tell the agent, without ever waiting for it."""
        pipe = os.open(self._folder / _PIPE, os.O_WRONLY | os.O_NONBLOCK)
        try:
            self.mark(arrival.namespace, arrival.pod).touch()
            os.write(pipe, f"{json.dumps(arrival)}\n".encode())  # shorter than PIPE_BUF, so in one piece
        finally:
            os.close(pipe)

    def open_pipe(self) -> int:
        """Remove what an earlier agent has left, and return the descriptor from which the agent reads."""
        for path in make_private_dir(self._folder).iterdir():
            path.unlink(missing_ok=True)
        os.mkfifo(self._folder / _PIPE, 0o600)
        return os.open(self._folder / _PIPE, os.O_RDWR)  # as a writer too, so that it never reads an end


def prefetch_for_pods(node: str, settings: Settings) -> None:
    """In the agent: start a prefetcher for each pod that arrives, until this process exits."""
    # The driver imports this file, and has no use for these.
    from cw_snapshot.coordinator.node.prefetch.answers import FETCHER
    from cw_snapshot.coordinator.node.programs import keep_imported, run_program

    def prefetch(line: str) -> None:
        with dropping(OSError):
            run_program(_PREFETCHER, [node, line], settings)

    def follow(pipe: int) -> None:
        with os.fdopen(pipe) as lines:
            for line in lines:
                runtime.start_thread(prefetch, line, name="prefetcher")

    keep_imported([_PREFETCHER, FETCHER])
    with dropping(OSError):  # a full disk must not keep the agent from starting
        runtime.start_thread(follow, PodArrivals(settings.state_dir).open_pipe(), name="arrivals")

"""Node states as files in one folder, written by BMC pollers, health checks, the lab and us.

`NODE.off`, `NODE.fenced` and `NODE.drain` each hold a reason (docs/guides/failures.md). One file per fact
needs neither a lock nor a parser.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.coordinator.schedulers.scheduler import NodeState
from cw_snapshot.coordinator.trusted_paths import check_file
from cw_snapshot.errors import CwError

OFF_SECONDS = 30.0
"""For how many seconds after its last write the file `NODE.off` proves that a node is powered off. This is
less than a node needs to boot and get a job, so a BMC poller that stops refreshing the file leaves no false
proof of death.
"""
_SKEW_SECONDS = 5.0
"""How many seconds in the future a node state file's modification time may lie, since a file server's clock
may be ahead.
"""
_REASON_BYTES = 500


class NodeStatesError(CwError):
    """The node state {path} can't be used: {why}

    Fix: check the folder that `node_states` in the cluster file names; see docs/guides/failures.md.
    """

    code = "node-states"


@dataclass(frozen=True, slots=True)
class NodeStateFiles:
    """The folder whose files say which nodes are off, fenced or drained. It need not exist."""

    folder: Path

    def state(self, node: str) -> NodeState:
        """Read a node's state from its files.

        :raises NodeStatesError: a file exists but can't be read.
        """
        off = self._read(f"{node}.fenced") or self._read(f"{node}.off", expires=True)
        drain = self._read(f"{node}.drain")
        return NodeState(off=bool(off), draining=bool(drain), reason=off or drain)

    def drain(self, node: str, reason: str) -> None:
        """Mark a node as drained. An earlier reason stays."""
        path = self.folder / f"{node}.drain"
        try:
            self.folder.mkdir(mode=0o755, parents=True, exist_ok=True)
            if not path.exists():
                path.touch(mode=0o644)
                path.write_text(reason + "\n", errors="replace")
        except OSError as error:
            raise NodeStatesError(path=path, why=error.strerror) from error

    def _read(self, name: str, *, expires: bool = False) -> str:
        """Return the reason in a state file, or its path if it is empty. Return "" if it is missing or
        expired.
        """
        path = self.folder / name
        try:
            written = path.stat().st_mtime
            if expires and not -_SKEW_SECONDS <= time.time() - written <= OFF_SECONDS:
                return ""
            check_file(path)
            with path.open("rb") as file:
                return " ".join(file.read(_REASON_BYTES).decode(errors="replace").split()) or str(path)
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise NodeStatesError(path=path, why=error.strerror) from error

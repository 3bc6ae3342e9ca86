"""The files beside a job's live slots, through which the agent and the mirror's process talk.

The mirror copies *versions* of each rank's state from files in memory (slots) to another node, the *holder*
(docs/internals/mirror.md). The files named here are in memory too. So they outlast both programs, and the
secret keys of the connections between nodes never reach a disk.
"""

from __future__ import annotations

import fcntl
from pathlib import Path
from typing import TypedDict

from cw_snapshot.coordinator.protocol.messages.mirror import MirrorPort, OpenMirrorQuestion
from cw_snapshot.coordinator.records.directory import flocked

ORDER = "order.json"
"""A `MirrorSettings`. It never changes."""
HOLDER = "holder.json"
"""A `HolderJson`."""
LINKS = "links.json"
"""A `LinkStates`, from the process."""
LOG = "log"


class MirrorSettings(OpenMirrorQuestion, MirrorPort):
    """The budget of a job's mirror on this node, and the port and key at which it holds versions."""


class LinkStates(TypedDict):
    held: list[int]
    """The ranks of which the holder has confirmed a version, and whose link has not failed since."""
    problems: dict[str, str]
    """By rank, why its last link has failed."""


def process_runs(live: Path) -> bool:
    """Return whether a process serves this folder. It holds the folder's lock."""
    try:
        with flocked(live, fcntl.LOCK_SH | fcntl.LOCK_NB):
            return False
    except BlockingIOError:
        return True

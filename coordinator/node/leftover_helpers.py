"""Ends the helpers that an agent of another version has left running on this node.

The processes that save a job, restore it or serve its waiting container outlive their agent. After an
upgrade, every agent refuses them, and they would wait until they give the job's saved work up. They may be
killed at any instant: a waiting task or container asks again, and the new agent starts its own.
"""

from __future__ import annotations

import logging
import os
import re
import signal
from pathlib import Path

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import procfs

AGENT_VERSION = "CW_AGENT_VERSION"
"""The environment variable in which an agent's helpers inherit its version."""
_HELPER = re.compile(rb"[^\0]+\0-I\0-m\0cw_snapshot\.coordinator\.[a-z.]+\.(saver|restorer|attendant)\0")
_FORKED_HELPER = re.compile(r"cw-(saver|restorer)\n")
"""The names of those that the spawner has started (`programs.py`)."""
_log = logging.getLogger(__name__)


def end_helpers_of_other_versions(state_dir: Path) -> None:
    """Kill those that use this state directory. Call it before the agent answers any task or container."""
    for pid in map(int, filter(str.isdecimal, os.listdir(procfs.PROC))):
        with dropping(OSError):  # it has ended
            # The descriptor comes first, so that no later process with the same pid gets the signal.
            pidfd = os.pidfd_open(pid)
            try:
                if _is_helper_of_other_version(pid, state_dir):
                    _log.info("ending process %d, a helper of an agent of another version", pid)
                    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
            finally:
                os.close(pidfd)


def _is_helper_of_other_version(pid: int, state_dir: Path) -> bool:
    folder = procfs.PROC / str(pid)
    # Reading a command line waits for the process's memory, so other users' processes are left unread.
    if folder.stat().st_uid != 0:
        return False
    is_forked = _FORKED_HELPER.fullmatch((folder / "comm").read_text(errors="replace"))
    if not (is_forked or _HELPER.match((folder / "cmdline").read_bytes())):
        return False
    environment = environment_of(pid)
    is_of_this_node = environment.get("CW_SNAPSHOT_STATE_DIR") == str(state_dir)
    return is_of_this_node and environment.get(AGENT_VERSION) != this_build().version

"""The mirror's process: it serves one job on one node, until the folder of its slots is gone.

    python -I -m cw_snapshot.coordinator.node.mirror.process STATE_DIR FOLDER LISTENER

It gives each rank two files in memory (slots) for versions of its state, and copies those versions to another
node (the holder). It is also the holder for a third node's ranks. If a node dies, same-step recovery
gets its ranks' state from the holder: in a job without replicas, no other rank has that state.

This process runs one thread for each rank. The thread connects to the holder, and then *attaches* the rank:
it sends the rank the slots and a *channel*, a socket on which the rank announces each new version. The rank
detaches for a take, and is found and attached again afterwards. The agent talks to this process through files
in FOLDER (`live_files.py`).

It is not the agent, because it maps files that the job can truncate, and so may die of SIGBUS. It outlives
the agent, and imports everything at the top, because an upgrade may replace the files while it runs.

It is `cw-mirror` in `ps`. If it dies, the agent starts it again on the same port within 2 s.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.host import redaction  # noqa: F401 - or the first log line would import it
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.node.mirror import folders
from cw_snapshot.coordinator.node.mirror.link import VersionHolder, VersionSender
from cw_snapshot.coordinator.node.mirror.live_files import HOLDER, LINKS, ORDER, LinkStates, MirrorSettings
from cw_snapshot.coordinator.node.mirror.ranks import JobRanks, TreeInUseError, WaitingRank
from cw_snapshot.coordinator.node.mirror.slots import NoRoomForSlotsError, SlotFiles
from cw_snapshot.coordinator.protocol.messages.mirror import HolderJson
from cw_snapshot.coordinator.records.directory import read_json, write_json
from cw_snapshot.errors import CwError
from cw_snapshot.same_step.slot import VersionStamp

_TICK = timedelta(seconds=0.25)
_LONGEST_PAUSE = timedelta(seconds=5)
_AGE_DIVISOR = 30
"""The pause between two searches for ranks is the time since a rank last came or went, divided by this."""
_RETRY = timedelta(seconds=2)


class NodeMirror:
    """Gives each of a job's ranks on this node a thread, which links it to the holder."""

    def __init__(self, state_dir: Path, files: SlotFiles, job: str) -> None:
        self._state_dir = state_dir
        self._files = files
        self._ranks = JobRanks(state_dir, job)
        self._holder: HolderJson | None = None
        self._lock = threading.Lock()
        self._served_ranks: dict[int, WaitingRank] = {}
        """The ranks that have a thread, by number."""
        self._held_ranks: set[int] = set()
        """The ranks of which the present holder has confirmed a version."""
        self._problems: dict[str, str] = {}
        self._channels: set[socket.socket] = set()
        self._ranks_changed_at = time.monotonic()

    def run(self) -> None:
        searched_at = 0.0
        while self._files.folder.exists() and folders.memory_folder(self._state_dir):
            self._follow_holder()
            pause = min(
                (time.monotonic() - self._ranks_changed_at) / _AGE_DIVISOR, _LONGEST_PAUSE.total_seconds()
            )
            if self._holder and time.monotonic() - searched_at >= pause:
                self._serve_waiting_ranks(self._holder)
                searched_at = time.monotonic()
            time.sleep(_TICK.total_seconds())

    def _follow_holder(self) -> None:
        """If the agent has named a new holder, end the ranks' channels, so that they are linked anew."""
        holder = read_json(self._files.folder / HOLDER)
        with self._lock:
            if holder != self._holder:
                self._holder = holder
                self._held_ranks.clear()
                self._publish()
                for channel in self._channels:
                    channel.shutdown(socket.SHUT_RDWR)

    def _serve_waiting_ranks(self, holder: HolderJson) -> None:
        served_pids = {rank.pid for rank in self._served_ranks.copy().values()}
        for rank in self._ranks.waiting(served_pids):
            if rank.rank not in self._served_ranks:
                self._served_ranks[rank.rank] = rank
                threading.Thread(target=self._serve, args=[rank, holder], daemon=True).start()

    def _serve(self, rank: WaitingRank, holder: HolderJson) -> None:
        try:
            try:
                with self._files.pair("own", rank.rank, rank.slot_bytes) as slots:
                    problem = self._link(rank, slots, holder)
            except OSError as error:
                problem = f"rank {rank.rank} has no slots: {error.strerror or error}"
            if problem:
                self._note(rank.rank, holder, problem)
                time.sleep(_RETRY.total_seconds())
            else:
                self._ranks_changed_at = time.monotonic()
        finally:
            del self._served_ranks[rank.rank]

    def _link(self, rank: WaitingRank, slots: list[int], holder: HolderJson) -> str:
        """Send a rank's versions until it detaches. Return what has failed, or ""."""
        address = (holder["host"], holder["port"])
        key = bytes.fromhex(holder["key"])
        our_end, rank_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            with self._lock:
                self._channels.add(our_end)
                if holder != self._holder:
                    return ""
            with VersionSender(address, key, rank.rank, slots, rank.slot_bytes) as sender:
                self._attach(rank, [rank_end.fileno(), *slots])
                rank_end.close()
                sender.serve(our_end, partial(self._note_held, holder))
        except NoRoomForSlotsError as error:
            return f"{holder['node']} can't hold the versions of rank {rank.rank}: {error}"
        except OSError as error:
            return (
                f"the versions of rank {rank.rank} don't reach {holder['node']}: {error.strerror or error}; "
                f"check that node, its agent, and the way to its TCP port {holder['port']}"
            )
        except CwError as error:
            return f"rank {rank.rank} has not accepted its slots: {error.message}"
        finally:
            with self._lock:
                self._channels.discard(our_end)
            our_end.close()
            rank_end.close()
        return ""

    def _attach(self, rank: WaitingRank, descriptors: list[int]) -> None:
        while True:
            with suppress(TreeInUseError):
                return self._ranks.attach(rank, descriptors)
            time.sleep(_TICK.total_seconds())

    def _note_held(self, holder: HolderJson, stamp: VersionStamp) -> None:
        if stamp.rank not in self._held_ranks:
            self._note(stamp.rank, holder, "")

    def _note(self, rank: int, holder: HolderJson, problem: str) -> None:
        """Publish a rank's problem; or, if that is empty, that the holder has a version of the rank."""
        with self._lock:
            if holder != self._holder:
                return
            if problem:
                self._held_ranks.discard(rank)
                self._problems[str(rank)] = problem
            else:
                self._held_ranks.add(rank)
                self._problems.pop(str(rank), None)
            self._publish()

    def _publish(self) -> None:
        path = self._files.folder / LINKS
        try:
            write_json(
                path, LinkStates(held=sorted(self._held_ranks), problems=self._problems), durable=False
            )
        except OSError:  # no room. The outdated file must go, as it may claim that the holder has a version
            path.unlink(missing_ok=True)


def main(state_dir: str, folder: str, listener: str) -> None:
    set_up_logging("mirror")
    with suppress(OSError):
        Path("/proc/self/comm").write_text("cw-mirror")
        Path("/proc/self/oom_score_adj").write_text("1000")  # before any rank
    order: MirrorSettings = read_json(Path(folder) / ORDER)
    files = SlotFiles(Path(folder), order["budget"])
    # The holder's role: the constructor starts a server in background threads, which keep the object alive.
    VersionHolder(socket.socket(fileno=int(listener)), bytes.fromhex(order["key"]), files)
    NodeMirror(Path(state_dir), files, order["job"]).run()
    folders.remove_if_orphan(files.folder.parents[1])
    os._exit(0)  # other threads may be in the middle of a transfer


if __name__ == "__main__":
    main(*sys.argv[1:])

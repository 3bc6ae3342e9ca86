"""Driving cw-keeper, the program that holds a take's shadows stopped and reports when one dies."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from datetime import timedelta
from mmap import PAGESIZE
from pathlib import Path

from cw_snapshot._system.launcher import HelperMode, HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.orphans import SHADOW_COMM
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.native import program


class ShadowDiedError(CwError):
    """The shadow (copy-on-write fork) of process {pid} died before all its pages were read; the snapshot is
    lost, but the job keeps running.

    Fix: the kernel kills shadows first when memory runs short. Take again with more free memory, or with
    `--stop`, which needs no extra memory.
    """

    code = "shadow-died"
    exit_code = ExitCode.LOST


class ShadowKeeper:
    """Keeps all shadows of one take stopped, through a helper process, `cw-keeper`, and tracks which are
    alive.

    No shadow outlives the take: if our process dies, cw-keeper kills them all, and if cw-keeper dies, the
    kernel does.
    """

    def __init__(self, pids: Sequence[int], ready: timedelta) -> None:
        self._alive = set(pids)
        self._dropped: set[int] = set()
        self._changed = threading.Condition()
        self._writing = threading.Lock()
        self._is_ready = False
        self._keeper = HelperProcess("cw-keeper", [program("cw-keeper"), *map(str, pids)], HelperMode.SESSION)
        self._listener = threading.Thread(target=self._listen, name="shadow keeper", daemon=True)
        self._listener.start()
        with self._changed:
            self._changed.wait_for(lambda: self._is_ready or not self._alive, ready.total_seconds())
            if not self._is_ready:
                self._alive.clear()

    def _listen(self) -> None:
        """Follow cw-keeper's output: `kept` once it holds the shadows, and a line for each that is gone."""
        for line in self._keeper.stdout:
            word, _, pid = line.decode(errors="replace").strip().partition(" ")
            with self._changed:
                if word == "kept":
                    self._is_ready = True
                elif pid:
                    self._alive.discard(int(pid))
                self._changed.notify_all()
        # No shadow outlives its keeper.
        with self._changed:
            self._alive.clear()
            self._changed.notify_all()

    def alive(self, pid: int) -> bool:
        """Return whether a shadow may still hold memory: it has not finished its exit."""
        stat = self._stat(pid)
        return stat is not None and stat.state not in "ZX"  # neither zombie nor dead

    def intact(self, pid: int) -> bool:
        """Return whether a shadow still has all its pages. Call it after the last read: a killed shadow loses
        its pages before it exits, and then seems to have none, without an error.
        """
        stat = self._stat(pid)
        return stat is not None and not stat.killed

    def _stat(self, pid: int) -> procfs.ProcessStat | None:
        with self._changed:
            if pid not in self._alive:
                return None
        try:
            return procfs.read_stat(pid)
        except ProcessGoneError:
            return None

    def drop(self, pid: int) -> None:
        """Kill one shadow; its memory is free for the job again."""
        with self._changed:
            if pid in self._dropped or pid not in self._alive:
                return
            self._dropped.add(pid)
        self._send(f"drop {pid}")

    def free(self, pid: int, start: int, end: int) -> None:
        """Ask a shadow to unmap the whole pages between two addresses, to give their memory back; this does
        not wait for it. Those pages can't be read afterwards.
        """
        start_rounded_up = start + -start % PAGESIZE
        end_rounded_down = end - end % PAGESIZE
        self._send(f"free {pid} {start_rounded_up:x} {end_rounded_down:x}")

    def _send(self, line: str) -> None:
        with self._writing:
            self._keeper.send(f"{line}\n".encode())

    def close(self) -> None:
        """Kill all shadows of this take, and wait until they have exited."""
        with self._writing:
            self._keeper.close_stdin()
        self._keeper.wait()
        self._listener.join()


def find_shadows() -> list[int]:
    """Pids of all shadows on this machine, alive or zombie, whoever made them."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                if procfs.read_stat(int(entry.name)).comm == SHADOW_COMM:
                    pids.append(int(entry.name))
            except ProcessGoneError:
                continue
    return pids

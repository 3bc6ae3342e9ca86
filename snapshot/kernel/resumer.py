"""Drives cw-resume, the program that undoes what our stop has done to a tree (docs/internals/resume.md).

It makes interrupted system calls go on, and keeps our SIGCONT and the SIGCHLDs of our stop from the job.

Invariant: a job is never left stopped for that. If the program fails, the job gets plain SIGCONTs.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import subprocess
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperMode, HelperProcess
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel.work_folder import private_base_folder
from cw_snapshot.snapshot.native import program

_log = logging.getLogger(__name__)
_NOTES = "calls.img"
_ANSWER_SECONDS = 10
"""The program needs some 30 µs for a thread, but waits for ever for one whose cgroup has been frozen."""
_TRIES = 2
"""The second try also repairs what the death of the first has left."""


class TreeResumer:
    """A running cw-resume. Make it before the pause, which its start would lengthen, and close it afterwards.

    The methods take the pids of a tree's living processes, parents first. Those in `stopped_before` were
    stopped by somebody else, and are left as they are.

    :param images: the folder of criu's images, if criu dumps or restores the tree.
    """

    def __init__(self, images: Path | None = None) -> None:
        self._notes = str(images / _NOTES) if images else ""
        self._process: HelperProcess | None = None
        self._start()

    def note(self, pids: Sequence[int], stopped_before: Collection[int]) -> None:
        """Record the threads' calls among the images. Do this after the stop, and before criu attaches."""
        self._order("note", pids, stopped_before)

    def repair(
        self, pids: Sequence[int], stopped_before: Collection[int], *, is_restored: bool = False
    ) -> None:
        """Put the calls back once criu has detached. The processes stay stopped, and no longer need the
        images to be resumed.
        """
        self._order("restored" if is_restored else "repair", pids, stopped_before)

    def resume(self, pids: Sequence[int], stopped_before: Collection[int]) -> None:
        """As :meth:`repair`, and let the processes run."""
        if self._order("continue", pids, stopped_before):
            return
        for pid in reversed(pids):
            if pid not in stopped_before:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

    def close(self) -> None:
        """Let the program finish its order, and exit."""
        process = self._process
        self._process = None
        if process is not None:
            process.close_stdin()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_ANSWER_SECONDS)
            process.end()

    def _start(self) -> HelperProcess | None:
        if self._process is None:
            try:
                command = [program("cw-resume"), str(private_base_folder()), self._notes]
                # In a session of its own, because Ctrl-Z is meant for the command.
                self._process = HelperProcess(
                    "cw-resume", command, HelperMode.SESSION, stdio=(PIPE, PIPE, INHERIT)
                )
            except (CwError, OSError) as error:
                _log.warning("cw-resume can't be started: %s", error)
        return self._process

    def _order(self, step: str, pids: Sequence[int], stopped_before: Collection[int]) -> bool:
        """Return whether the program has carried out a step."""
        line = " ".join([step, *(str(-pid if pid in stopped_before else pid) for pid in pids)])
        for _ in range(_TRIES):
            process = self._start()
            if process is None:
                return False
            try:
                answer = _ask(process, line)
            except BaseException:  # its late answer must not pass for that of the next order
                self.close()
                raise
            if answer == "0":
                return True
            why = os.strerror(int(answer)) if answer else "it has died or hangs"
            _log.warning(
                "cw-resume has failed at the step `%s`, so the job may notice the pause: %s", step, why
            )
            process.end()
            self._process = None
        return False


def _ask(process: HelperProcess, line: str) -> str:
    """Return the program's answer; nothing if it has died, or is late."""
    process.send(f"{line}\n".encode())
    poll = select.poll()
    poll.register(process.stdout, select.POLLIN)
    return process.stdout.readline().decode().strip() if poll.poll(_ANSWER_SECONDS * 1000) else ""

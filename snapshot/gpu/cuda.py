"""NVIDIA GPUs, driven through cw-gpu (docs/internals/gpu.md). It isolates driver calls, which may hang or
crash, and it outlives us.

If we die, it restores the processes by itself.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu.backend import (
    GpuBackend,
    GpuLostError,
    GpuStepFailedError,
    GpuWaitsError,
    Needs,
)
from cw_snapshot.snapshot.gpu.inventory import Gpu
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import program

_SINCE = {Needs.CHECKPOINTS: (12080, 570), Needs.OTHER_GPUS: (13000, 580)}
"""The first CUDA version with each feature, and the matching driver release."""
_LOOK = timedelta(seconds=60)
_DIED = "cw-gpu has died"
_WAY_BACK = ("close", "restore", "back")


def describe(process: Mapping[str, Any]) -> str:
    """Format the driver's answer about a process as evidence."""
    if process["outcome"] == "done":
        stopped = ", stopped by a signal" if process["stopped"] else ""
        return f"pid {process['pid']}: {process['state']}{stopped}"
    told = {
        "refused": process["name"],
        "late": "did not return in time",
        "crashed": f"crashed (signal {process['result']})",
    }[process["outcome"]]
    needs = f"; driver {process['needs_driver']} or newer can" if "needs_driver" in process else ""
    return f"pid {process['pid']}: {process['call']} {told}{needs}; it is {process['state']}"


def without_cuda(pids: Sequence[int]) -> list[int]:
    """The processes that the driver reports as not using CUDA. The driver may take seconds to start."""
    limit = round(_LOOK.total_seconds() * 1000)
    done = subprocess.run(
        [program("cw-gpu"), "thread", "--limit", str(limit), *map(str, pids)],
        capture_output=True,
        check=False,
    )
    found = json.loads(done.stdout)["processes"] if done.stdout else []
    return [p["pid"] for p in found if p["outcome"] == "refused" and p["result"] > 0]


class CudaBackend(GpuBackend):
    """A session with cw-gpu.

    :param replaced: for restores only: which GPU replaces which, by UUID. If we die or don't finish, the
        processes are then killed instead of resumed.
    """

    devices = ("/dev/nvidia",)

    def __init__(
        self, pids: Sequence[int | str], log: Path, replaced: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(pids, log)
        self.seconds: dict[str, float] = {}
        """Time per kind of driver call, for the slowest process, summed over all steps."""
        self._processes: list[dict[str, Any]] = []
        self._will: list[str] = []
        """What cw-gpu needs to know if we die."""
        self._half_made = replaced is not None
        if replaced is not None:
            self._will = ["half-made", *(f"gpu {old} {new}" for old, new in replaced.items())]
        self._only_looked = False
        self._gone: list[dict[str, Any]] = []
        """Processes that exited while being restored."""
        self._waits = False
        """cw-gpu is in a step that finishes when somebody resumes a process."""
        self._process: subprocess.Popen[bytes]
        self._start(list(map(str, pids)))

    @classmethod
    def lacking(cls, needs: Needs) -> tuple[str, str]:
        since, release = _SINCE[needs]
        fix = f"install driver {release} or newer"
        try:
            done = subprocess.run(
                [program("cw-gpu"), "driver"], capture_output=True, timeout=_LOOK.total_seconds(), check=False
            )
            version = json.loads(done.stdout)["cuda"]
        except (subprocess.TimeoutExpired, ValueError):
            return "the driver does not report its version", fix
        if version >= since:
            return "", ""
        told = (
            f"its CUDA version is {version // 1000}.{version % 1000 // 10}" if version else "no libcuda.so.1"
        )
        return told, fix

    @classmethod
    def inventory(cls) -> list[Gpu]:
        return gpu_inventory.read()

    def _start(self, names: Sequence[str]) -> None:
        self._process = subprocess.Popen(
            [program("cw-gpu"), "hold", "--log", self.log, *names],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        self._answer()
        for line in self._will:
            self._tell(line)

    def _answer(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line.endswith(b"\n"):
            return {"ok": False, "why": _DIED}
        answer: dict[str, Any] = json.loads(line)
        return answer

    def _tell(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # the answer reports it
            self._process.stdin.write(f"{line}\n".encode())
            self._process.stdin.flush()

    def _failure(self, name: str, limit: timedelta) -> list[str]:
        """Do a step. Returns the evidence when it failed, else nothing."""
        self._only_looked = name == "prepare" or (self._only_looked and name in _WAY_BACK)
        answer = self._ask(name, limit)
        if answer["why"] == _DIED and name in _WAY_BACK:
            if self._only_looked:  # what is held is not ours
                return []
            self._replace(limit)
            answer = self._ask(name, limit)
            if answer["ok"] and self._gone:  # which the new one can't know
                return list(map(describe, self._gone))
        processes = answer.get("processes", [])
        self._processes = processes or self._processes
        if name in _WAY_BACK and not answer["ok"]:
            self._gone = [process for process in processes if process["state"] == "ended"]
        for call in {call for process in processes for call in process["seconds"]}:
            slowest = max(process["seconds"].get(call, 0.0) for process in processes)
            self.seconds[call] = self.seconds.get(call, 0.0) + slowest
        if answer["ok"]:
            return []
        return [text for text in [answer["why"], *map(describe, processes)] if text]

    def _ask(self, name: str, limit: timedelta) -> dict[str, Any]:
        self._tell(f"{name} {round(limit.total_seconds() * 1000)}")
        answer = self._answer()
        while answer.get("step", name) not in (name, "waits"):  # from a step that a signal interrupted
            answer = self._answer()
        self._waits = answer.get("step") == "waits"
        return answer

    def _replace(self, limit: timedelta) -> None:
        """Replace a cw-gpu that was killed. Any process whose threads it held has stopped."""
        self.end(done=False)
        self._start([f"{p['pid']}:{p['thread']}" for p in self._processes] or list(map(str, self.pids)))
        self._ask("close", limit)

    def _step(self, name: str, limit: timedelta) -> None:
        if evidence := self._failure(name, limit):
            raise GpuStepFailedError(step=name, evidence=evidence)

    def unlock(self, limit: timedelta) -> None:
        if evidence := self._failure("back", limit):
            raise (GpuWaitsError if self._waits else GpuLostError)(evidence=evidence)

    def state(self) -> Mapping[int, str]:
        return {process["pid"]: process["state"] for process in self._processes}

    def for_restore(self) -> list[dict[str, int]]:
        return [
            {"pid": procfs.ns_pid(p["pid"]), "thread": procfs.ns_pid(p["thread"])} for p in self._processes
        ]

    def guarded_by(self, pid: int) -> None:
        self._will.append(f"guard {pid}")
        self._tell(self._will[-1])

    def leave(self) -> None:
        self._tell("guard 0")
        self._close()

    def _close(self) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()

    def end(self, *, done: bool = True) -> None:
        if done:
            self._tell("done")
        elif self._waits and self._half_made:  # else it waits for somebody to resume them
            for process in self._processes:
                with suppress(ProcessLookupError):
                    os.kill(process["pid"], signal.SIGKILL)
        self._close()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()

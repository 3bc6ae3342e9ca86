"""The backend for NVIDIA GPUs, which drives the helper program cw-gpu (docs/internals/gpu.md).

cw-gpu isolates driver calls, which may hang or crash. If we die, it restores the processes' GPU state by
itself.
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
    DriverFeature,
    GpuBackend,
    GpuLostError,
    GpuProcessStoppedError,
    GpuStepFailedError,
)
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import program

_SINCE = {DriverFeature.CHECKPOINTS: (12080, 570), DriverFeature.OTHER_GPUS: (13000, 580)}
"""For each checkpoint feature that we need of NVIDIA's driver, the first CUDA version and driver release that
have it.
"""
_QUERY_LIMIT = timedelta(seconds=60)
_DIED = "cw-gpu has died"
_RESUME_STEPS = ("close", "restore", "back")


def describe(process: Mapping[str, Any]) -> str:
    """Return a line for an error message that says how a call to the GPU driver went for one process, and
    which state the process is in.
    """
    if process["outcome"] == "done":
        stopped = ", stopped by a signal" if process["stopped"] else ""
        return f"pid {process['pid']}: {process['state']}{stopped}"
    reason = {
        "refused": process["name"],
        "late": "did not return in time",
        "crashed": f"crashed (signal {process['result']})",
    }[process["outcome"]]
    needs = f"; driver {process['needs_driver']} or newer can" if "needs_driver" in process else ""
    return f"pid {process['pid']}: {process['call']} {reason}{needs}; it is {process['state']}"


def without_cuda(pids: Sequence[int]) -> list[int]:
    """Return those of `pids` that NVIDIA's driver reports as not using CUDA. The call may take seconds,
    because the driver has to start.
    """
    limit = round(_QUERY_LIMIT.total_seconds() * 1000)
    done = subprocess.run(
        [program("cw-gpu"), "thread", "--limit", str(limit), *map(str, pids)],
        capture_output=True,
        check=False,
    )
    found = json.loads(done.stdout)["processes"] if done.stdout else []
    return [p["pid"] for p in found if p["outcome"] == "refused" and p["result"] > 0]


class CudaBackend(GpuBackend):
    """Controls the GPU state of CUDA processes through one running cw-gpu, our helper program that calls the
    driver.

    :param replaced: given only when a snapshot is restored: maps the UUID of each GPU at the take to that of
        its replacement. If it is given and we die or abort, cw-gpu kills the half-restored processes instead
        of resuming them.
    """

    devices = ("/dev/nvidia",)

    def __init__(
        self, pids: Sequence[int | str], log: Path, replaced: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(pids, log)
        self.seconds: dict[str, float] = {}
        """Maps the name of each kind of GPU driver call to the total seconds spent in it. The processes make
        each call concurrently, so only the slowest one's time is added.
        """
        self._processes: list[dict[str, Any]] = []
        self._crash_instructions: list[str] = []
        """The command lines that tell cw-gpu, our helper that calls the driver, what to do with the job if
        this process dies. They are kept so that we can send them again to a restarted cw-gpu.
        """
        self._half_made = replaced is not None
        if replaced is not None:
            self._crash_instructions = ["half-made", *(f"gpu {old} {new}" for old, new in replaced.items())]
        self._only_looked = False
        self._gone: list[dict[str, Any]] = []
        """The driver's reports about the job's processes that exited while their memory was being copied back
        to the GPUs.
        """
        self._waits = False
        """Whether cw-gpu, our helper that calls the driver, is blocked in a call because a process of the job
        is stopped by a signal. The call finishes only after that process gets a SIGCONT.
        """
        self._process: subprocess.Popen[bytes]
        self._start(list(map(str, pids)))

    @classmethod
    def missing_support(cls, needs: DriverFeature) -> tuple[str, str]:
        since, release = _SINCE[needs]
        fix = f"install driver {release} or newer"
        try:
            done = subprocess.run(
                [program("cw-gpu"), "driver"],
                capture_output=True,
                timeout=_QUERY_LIMIT.total_seconds(),
                check=False,
            )
            version = json.loads(done.stdout)["cuda"]
        except (subprocess.TimeoutExpired, ValueError):
            return "the driver does not report its version", fix
        if version >= since:
            return "", ""
        reason = (
            f"its CUDA version is {version // 1000}.{version % 1000 // 10}" if version else "no libcuda.so.1"
        )
        return reason, fix

    @classmethod
    def inventory(cls) -> list[GpuDevice]:
        return gpu_inventory.read()

    def _start(self, names: Sequence[str]) -> None:
        self._process = subprocess.Popen(
            [program("cw-gpu"), "hold", "--log", self.log, *names],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        self._read_answer()
        for line in self._crash_instructions:
            self._send(line)

    def _read_answer(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line.endswith(b"\n"):
            return {"ok": False, "why": _DIED}
        answer: dict[str, Any] = json.loads(line)
        return answer

    def _send(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # the answer reports it
            self._process.stdin.write(f"{line}\n".encode())
            self._process.stdin.flush()

    def _try_step(self, name: str, limit: timedelta) -> list[str]:
        """Have the driver do one step, such as lock or restore, in all processes. Return lines of evidence if
        it failed, else an empty list.
        """
        self._only_looked = name == "prepare" or (self._only_looked and name in _RESUME_STEPS)
        answer = self._request(name, limit)
        if answer["why"] == _DIED and name in _RESUME_STEPS:
            if self._only_looked:  # what is held is not ours
                return []
            self._replace(limit)
            answer = self._request(name, limit)
            if answer["ok"] and self._gone:  # which the new one can't know
                return list(map(describe, self._gone))
        processes = answer.get("processes", [])
        self._processes = processes or self._processes
        if name in _RESUME_STEPS and not answer["ok"]:
            self._gone = [process for process in processes if process["state"] == "ended"]
        for call in {call for process in processes for call in process["seconds"]}:
            slowest = max(process["seconds"].get(call, 0.0) for process in processes)
            self.seconds[call] = self.seconds.get(call, 0.0) + slowest
        if answer["ok"]:
            return []
        return [text for text in [answer["why"], *map(describe, processes)] if text]

    def _request(self, name: str, limit: timedelta) -> dict[str, Any]:
        self._send(f"{name} {round(limit.total_seconds() * 1000)}")
        answer = self._read_answer()
        while answer.get("step", name) not in (name, "waits"):  # from a step that a signal interrupted
            answer = self._read_answer()
        self._waits = answer.get("step") == "waits"
        return answer

    def _replace(self, limit: timedelta) -> None:
        """Start a new cw-gpu, our helper that calls the driver, after the old one was killed. The job's
        processes that the old one was tracing stopped when it died, and the new one takes them over.
        """
        self.end(done=False)
        self._start([f"{p['pid']}:{p['thread']}" for p in self._processes] or list(map(str, self.pids)))
        self._request("close", limit)

    def _step(self, name: str, limit: timedelta) -> None:
        if evidence := self._try_step(name, limit):
            raise GpuStepFailedError(step=name, evidence=evidence)

    def unlock(self, limit: timedelta) -> None:
        if evidence := self._try_step("back", limit):
            raise (GpuProcessStoppedError if self._waits else GpuLostError)(evidence=evidence)

    def state(self) -> Mapping[int, str]:
        return {process["pid"]: process["state"] for process in self._processes}

    def restore_info(self) -> list[dict[str, int]]:
        return [
            {"pid": procfs.ns_pid(p["pid"]), "thread": procfs.ns_pid(p["thread"])} for p in self._processes
        ]

    def set_guard(self, pid: int) -> None:
        self._crash_instructions.append(f"guard {pid}")
        self._send(self._crash_instructions[-1])

    def leave(self) -> None:
        self._send("guard 0")
        self._close()

    def _close(self) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()

    def end(self, *, done: bool = True) -> None:
        if done:
            self._send("done")
        elif self._waits and self._half_made:  # else it waits for somebody to resume them
            for process in self._processes:
                with suppress(ProcessLookupError):
                    os.kill(process["pid"], signal.SIGKILL)
        self._close()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()

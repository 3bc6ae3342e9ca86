"""Processes that have the GPU's device files open without a CUDA context, as launchers and monitors do.

nvml_users.py launch COMMAND…    calls cuInit and NVML as torchrun does, then runs the command
nvml_users.py monitor            polls NVML for each line of its input, and prints NVML's result
"""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from ctypes import byref, c_uint, c_void_p

from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import call, expect

POLL_SECONDS = 0.01


def start_nvml() -> ctypes.CDLL:
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    call(nvml, "nvmlInit_v2")
    return nvml


def launch(command: list[str]) -> int:
    call(ctypes.CDLL("libcuda.so.1"), "cuInit", 0)
    call(start_nvml(), "nvmlDeviceGetCount_v2", byref(c_uint()))
    return subprocess.call(command)


def polls() -> Iterator[int]:
    """Yield NVML's result for each poll. The handle is kept for ever, as wandb's monitor keeps its own."""
    nvml = start_nvml()
    device = c_void_p()
    call(nvml, "nvmlDeviceGetHandleByIndex_v2", 0, byref(device))
    total_free_used = (ctypes.c_uint64 * 3)()
    while True:
        yield nvml.nvmlDeviceGetMemoryInfo(device, total_free_used)


def monitor() -> None:
    for _, return_code in zip(sys.stdin, polls(), strict=False):
        print(return_code, flush=True)


class OwnMonitors:
    """A child that must answer at each step, and a thread of the CUDA process that polls all the time."""

    def __init__(self) -> None:
        command = [sys.executable, "-I", "-B", __file__, "monitor"]
        self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._error = 0
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self._thread.start()

    def _poll(self) -> None:
        for return_code in polls():
            self._error = self._error or return_code
            time.sleep(POLL_SECONDS)

    def step(self, step: int) -> None:
        assert self._child.stdin and self._child.stdout
        self._child.stdin.write(b"\n")
        answer = self._child.stdout.readline().decode().strip()
        expect(answer == "0", f"at step {step}, the child's call of NVML returned {answer or 'nothing'}")
        expect(not self._error, f"before step {step}, the thread's call of NVML returned {self._error}")
        expect(self._thread.is_alive(), "the thread could not start NVML")


class SmiLoop:
    """`nvidia-smi -l` as a child. It calls NVML through a private table, and not by the public names."""

    def __init__(self) -> None:
        self._child = subprocess.Popen(["nvidia-smi", "-l", "1"], stdout=subprocess.DEVNULL)

    def step(self, step: int) -> None:
        status = self._child.poll()
        expect(status is None, f"before step {step}, nvidia-smi has ended with status {status}")


if __name__ == "__main__":
    if sys.argv[1] == "launch":
        sys.exit(launch(sys.argv[2:]))
    monitor()

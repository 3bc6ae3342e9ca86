"""The JSON answers of cw-gpu, our helper that calls NVIDIA's driver, and their wording in errors."""

from __future__ import annotations

from typing import NotRequired, TypedDict

# Values of CUresult.
INVALID_VALUE = 1
_OUT_OF_MEMORY = 2
_NOT_INITIALIZED = 3
OPERATING_SYSTEM = 304
_NOT_SUPPORTED = 801
_REPORTED_CAUSES = {
    ("lock", _NOT_INITIALIZED): "a process that has called cuInit and has no context, such as a launcher",
    ("checkpoint", _OUT_OF_MEMORY): "a partitioned GPU (MIG)",
    ("checkpoint", _NOT_SUPPORTED): "drivers before 595 on arm64",
    ("restore", INVALID_VALUE): "imported GPU memory, and for a GPU without a replacement",
}
"""What users have found behind a call's error (CUresult), where the error's name does not say it."""


class GpuDriverAnswer(TypedDict):
    cuda: int
    """The driver's CUDA version, such as 12080 for 12.8; 0 without a driver."""
    custom_storage: bool


class GpuStepOutcome(TypedDict):
    """What cw-gpu reports about one process after a step."""

    pid: int
    thread: int
    """The driver's thread in the process."""
    state: str
    stopped: bool
    """Whether a signal has stopped it."""
    seconds: dict[str, float]
    """How long each call of the driver took."""
    outcome: str
    """`done`, `refused` by the driver, `late` or `crashed`."""
    # Unless the outcome is `done`:
    call: NotRequired[str]
    result: NotRequired[int]
    """A CUresult, which `name` spells out; -1 for no driver, -2 for too old a one; or a crash's signal."""
    name: NotRequired[str]
    needs_driver: NotRequired[int]


class GpuStepAnswer(TypedDict):
    ok: bool
    why: str
    """The reason for a failure that is no answer of the driver."""
    died: NotRequired[bool]
    """Set by us, in place of an answer."""
    step: NotRequired[str]
    processes: NotRequired[list[GpuStepOutcome]]
    arena_bytes: NotRequired[list[int]]
    """The GPU memory in each arena, or -1."""


def describe(process: GpuStepOutcome) -> str:
    """Return a line for an error message that says how a call to the GPU driver went for one process, and
    which state the process is in.
    """
    if process["outcome"] == "done":
        stopped = ", stopped by a signal" if process["stopped"] else ""

        return f"pid {process['pid']}: {process['state']}{stopped}"
    return f"pid {process['pid']}: {_failure(process)}; the process is {process['state']}"


def _failure(process: GpuStepOutcome) -> str:
    reason = {
        "refused": process["name"],
        "late": "did not return in time",
        "crashed": f"crashed (signal {process['result']})",
    }[process["outcome"]]
    needs = (
        f"; driver {process['needs_driver']} or newer supports this call" if "needs_driver" in process else ""
    )
    cause = _REPORTED_CAUSES.get((process["call"], process["result"]))
    reported = f" (users report this error for {cause})" if cause and process["outcome"] == "refused" else ""
    return f"{process['call']} {reason}{reported}{needs}"


def was_refused(process: GpuStepOutcome, call: str, result: int) -> bool:
    """Return whether cw-gpu's answer about a process says that this call of the driver gave this error."""
    return process["outcome"] == "refused" and (process["call"], process["result"]) == (call, result)

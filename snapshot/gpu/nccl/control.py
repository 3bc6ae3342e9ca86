"""Sends commands to libcwnccl.so, our wrapper of NCCL, in the processes of a tree
(docs/internals/nccl-library.md).

The wrapper answers each command with its *status* (status.py). A job keeps the wrapper that it was started
with, so a status may lack the fields that later versions have added.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta

from cw_snapshot._system.json_types import DocumentError, checked
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.gpu.nccl.status import FIRST_FIELDS, NEWER_FIELDS, NcclStatus
from cw_snapshot.snapshot.kernel.procfs import PROC

GRAPHS = "NCCL calls in a CUDA graph"
"""One of the refusals in a rank's status. These words are part of the control socket's protocol."""
KEPT = "kept"
RECREATED = "recreated"
"""What a take does with the communicators, in reports and in a tree's metadata."""

_KIND = "nccl"
POLL_SECONDS = 0.01
_LONGEST_POLL_SECONDS = 0.2


class NcclFailedError(CwError):
    """NCCL's communicators in process {pid} could not be destroyed for the take: {why}

    Fix: see the job's log, with NCCL_DEBUG=WARN; then take again. If a rank has exited, stop the job and
    restore its last snapshot.
    """

    code = "nccl-failed"
    exit_code = ExitCode.ABORTED


def validate_status(answer: Mapping[str, object]) -> NcclStatus:
    """Validate the status that our NCCL wrapper in a process has reported, and return its known fields. A job
    can answer anything, and parts of its answer go into commands to other processes.

    :raises ValueError: the answer is not a status of libcwnccl.so.
    """
    known_fields = {
        name: answer[name] for name in NcclStatus.__annotations__ if name in answer and name != "pid"
    }
    required = FIRST_FIELDS
    # NEWER_FIELDS were added together, so a wrapper that reports one of them must report all.
    has_newer_fields = "connects" in answer
    if has_newer_fields:
        required |= NEWER_FIELDS
    else:
        known_fields = {name: value for name, value in known_fields.items() if name not in NEWER_FIELDS}
    if answer.get("version") == 1 and required <= known_fields.keys():
        with suppress(DocumentError):
            return checked(known_fields, NcclStatus)
    raise ValueError("this version of cw-snapshot does not understand the answer of the job's libcwnccl.so")


def can_keep(status: NcclStatus) -> bool:
    """Return whether a process was started with `--keep-communicators`, and nothing stands against that."""
    return "keep" in status and not status["keep"]["obstacle"]


def version_text(code: int) -> str:
    """Return a result of ncclGetVersion as people write it, such as 2.29.7."""
    return f"{code // 10000}.{code // 100 % 100}.{code % 100}"


def nccl_versions(statuses: Iterable[NcclStatus]) -> set[str]:
    """Return the versions of NCCL with which these processes have made communicators."""
    return {version_text(status["release"]) for status in statuses if status.get("release")}


def refusals_of(status: NcclStatus) -> list[str]:
    """Return the features of NCCL for which a process can't be taken. Graphs count only if the process can't
    keep its communicators.
    """
    return [str(name) for name in status["refusals"] if name != GRAPHS or not can_keep(status)]


def is_outdated(status: NcclStatus) -> bool:
    """Return whether a process has a wrapper of release 56b7c01c or older. It can be restored, but reports
    too little for the checks of a take.
    """
    return "connects" not in status


def initial_environment(pid: int) -> dict[str, str]:
    """Return the environment that a process started with; nothing if it has exited."""
    with suppress(OSError):
        words = os.fsdecode((PROC / str(pid) / "environ").read_bytes()).split("\0")
        return dict(word.split("=", 1) for word in words if "=" in word)
    return {}


class NcclRanks:
    """Sends commands to those processes among `pids` that have created an NCCL communicator through
    libcwnccl.so, our wrapper of NCCL.
    """

    def __init__(self, pids: Iterable[int]) -> None:
        # Parents come first. A child that has just been forked still holds its parent's socket.
        owners: dict[str, int] = {}
        for pid in pids:
            name = plugin_control.control_socket(pid, _KIND)
            if name:
                owners.setdefault(name, pid)
        self.pids = list(owners.values())

    def send(self, command: str, values: Sequence[Mapping[str, object]] = ()) -> list[NcclStatus]:
        """Send a command to our NCCL wrapper in each process, followed by that process's `values` as
        NAME=VALUE words, and return the status that each reports.

        :raises NcclFailedError: one refused, or did not answer; the later ones were not asked.
        """
        statuses = []
        for pid, arguments in zip(self.pids, values or [{}] * len(self.pids), strict=True):
            words = [f"{name}={value}" for name, value in arguments.items()]
            statuses.append(_request(pid, " ".join([command, *words])))
        return statuses

    def try_send(self, command: str) -> list[NcclStatus]:
        """Send a command to our NCCL wrapper in each process, and return the status that each reports. Never
        raises: a process that refuses or does not answer gets the state `silent`, or `gone` if it has exited.
        """
        return [_try_request(pid, command) for pid in self.pids]

    @contextmanager
    def lease_renewed(self, every: timedelta) -> Iterator[None]:
        """Keep telling the paused ranks to stay paused, until the block ends. Without these renewals they
        resume by themselves after a time.
        """
        block_ended = threading.Event()

        def renew() -> None:
            while not block_ended.wait(every.total_seconds()):
                self.try_send("renew")

        thread = threading.Thread(target=renew, name="lease", daemon=True)
        thread.start()
        try:
            yield
        finally:
            block_ended.set()
            thread.join()

    def resume(self, limit: timedelta) -> list[NcclStatus]:
        """Tell our NCCL wrapper in each rank to let the job's NCCL calls continue, after recreating any
        communicators that were destroyed. Returns the status reports of the ranks that are not running again
        within `limit`.
        """
        not_running: list[NcclStatus] = [{"pid": pid} for pid in self.pids]
        for _ in polls(limit):
            statuses = [_try_request(status["pid"], "resume") for status in not_running]
            not_running = [status for status in statuses if status["state"] != "running"]
            states = {status["state"] for status in not_running}
            # Waiting is pointless if a rank is lost, or if each one runs or has exited.
            if "lost" in states or states <= {"gone"}:
                break
        return not_running

    def readdress(
        self, own: Mapping[str, str], peers: Mapping[str, str], endpoints: Mapping[str, str]
    ) -> None:
        """Tell NCCL and our net plugin the new addresses of their node and their peers, after a restore.

        The arguments map old addresses to new ones, like those of an
        :class:`~cw_snapshot.snapshot.network.addresses.AddressMap`.
        """
        peers_on_any_port = {f"{old}/0": new for old, new in peers.items()}
        moves = {**own, **_by_port(endpoints), **peers_on_any_port}
        for status in self.send("move", [moves] * len(self.pids)):
            # A rank whose communicators were kept, and not destroyed, resumes its net plugin itself. It first
            # has to map its peers' GPU memory again.
            if status.get("keep", {}).get("released"):
                continue
            pid = status["pid"]
            if plugin_control.request(pid, "quiesce") is not None:
                plugin_control.request(pid, "resume")  # finds this node's NICs


def _by_port(endpoints: Mapping[str, str]) -> dict[str, str]:
    """Turn each key ADDRESS:PORT into ADDRESS/PORT, as the command `move` takes it."""
    return {"/".join(old.rsplit(":", 1)): new for old, new in endpoints.items()}


def describe_statuses(statuses: Iterable[NcclStatus]) -> list[str]:
    lines = []
    for status in statuses:
        reason = f": {status['why'][:300]}" if status["why"] else ""
        lines.append(f"pid {status['pid']} is {status['state']}{reason}")
    return lines


def polls(limit: timedelta) -> Iterator[None]:
    """Drive a polling loop: yield at once, and then after each sleep, until `limit` has passed. The sleep
    grows to a tenth of the time waited, so that a long wait costs few polls.
    """
    start = time.monotonic()
    yield
    while True:
        waited = time.monotonic() - start
        if waited >= limit.total_seconds():
            return
        time.sleep(min(max(POLL_SECONDS, waited / 10), _LONGEST_POLL_SECONDS))
        yield


def _try_request(pid: int, line: str) -> NcclStatus:
    try:
        return _request(pid, line)
    except NcclFailedError as error:
        state = "silent" if plugin_control.control_socket(pid, _KIND) else "gone"
        return {"pid": pid, "state": state, "why": error.fields["why"]}


def _request(pid: int, line: str) -> NcclStatus:
    try:
        answer = plugin_control.request(pid, line, kind=_KIND)
        if answer is None:
            raise ValueError("it has exited")
        return {**validate_status(answer), "pid": pid}
    except CwError as error:
        raise NcclFailedError(pid=pid, why=error.fields["why"]) from error
    except ValueError as error:
        raise NcclFailedError(pid=pid, why=str(error)) from error

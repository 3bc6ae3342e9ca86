"""Injecting system calls into the stopped threads of a restored tree, for calls that only a task itself can
make.
"""

from __future__ import annotations

import struct
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot._system.launcher import HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.native import program

# A request to our program that injects system calls (native/criu_cow/tools/inject_calls.c) has a fixed number
# of arguments, and then the 128 bytes that the pointer argument points to, as 16 words.
_ARGUMENT_COUNT = 5
_WORDS = struct.Struct("=16Q")


class InjectedCallFailedError(CwError):
    """The restore had to run a system call inside a process of the job, and that call did not finish: {why}.
    The partly restored tree was removed.

    Fix: restore again. Make sure that no other program signals or traces the job during the restore.
    """

    code = "injected-call-failed"
    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class InjectedCall:
    """One system call to run in one thread."""

    tid: int
    name: str
    arguments: tuple[int | bytes, ...]
    """The system call's arguments. All are integers but one, which is `bytes`, at most 128 long: the call
    receives a pointer to a copy of those bytes.
    """


def run(calls: Sequence[InjectedCall], limit: timedelta) -> str:
    """Make stopped threads of one pid namespace execute these system calls. On aarch64 that destroys their
    SVE vector registers.

    :returns: the reason for the first call that failed; empty if none did.
    :raises InjectedCallFailedError: a thread may have been left changed.
    """
    if not calls:
        return ""
    code_addresses = {tid: _code_address(tid) for tid in {call.tid for call in calls}}
    request = "\n".join(_request_line(call, code_addresses[call.tid]) for call in calls)
    command = [program("cw-call"), str(procfs.namespace(calls[0].tid, "pid"))]
    try:
        process = HelperProcess("cw-call", command).finish(request.encode(), limit.total_seconds())
        process.check_returncode()
    except subprocess.SubprocessError as error:
        raise InjectedCallFailedError(why=str(error).rstrip(".")) from error
    return process.stdout.decode(errors="replace").partition("\n")[0]


def _code_address(tid: int) -> int:
    """Return the start of a process's first private, executable file mapping, where a system call can be
    injected; 0 if it has none. The program's own code comes early, so few mappings are read.
    """
    with (procfs.PROC / f"{tid}/maps").open("rb") as maps:
        for line in maps:
            address_range, permissions, _offset, _device, inode, *_ = line.split()
            if permissions == b"r-xp" and inode != b"0":
                return int(address_range.split(b"-")[0], 16)
    return 0


def _request_line(call: InjectedCall, code_address: int) -> str:
    buffers = [
        (index, argument) for index, argument in enumerate(call.arguments) if isinstance(argument, bytes)
    ]
    [(pointer_index, buffer)] = buffers  # there is exactly one
    numbers = [0 if isinstance(argument, bytes) else argument for argument in call.arguments]
    numbers += [0] * (_ARGUMENT_COUNT - len(numbers))
    words = _WORDS.unpack(buffer.ljust(_WORDS.size, b"\0"))
    fields = (call.tid, code_address, call_number(call.name), pointer_index, *numbers, *words)
    return " ".join(map(str, fields))

"""Preflight check for threads in a blocking read or write that the pause would cut short.

A call that has moved some bytes when a signal arrives returns that count, even for SIGSTOP (signal(7),
"Interruption of system calls"). On x86_64, cw-resume finishes it. On aarch64 the count has overwritten the
descriptor's number, so all we can do is warn.
"""

from __future__ import annotations

import os
import re
import select
import socket
from collections.abc import Iterator

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.architecture import ARM, call_number
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

_SENDS = {
    call_number(name): name.removesuffix("to")
    for name in ("write", "writev", "sendfile", "sendto", "sendmsg")
}
_RECEIVES = {call_number("recvfrom"): "recv", call_number("recvmsg"): "recvmsg"}
_FLAGS_ARGUMENT = {
    call_number(name): index
    for name, index in {"sendto": 3, "recvfrom": 3, "sendmsg": 2, "recvmsg": 2}.items()
}
"""By the number of a system call: the index of its argument `flags`."""


def findings(process: ProcessInfo) -> Iterator[Finding]:
    """Yield a warning for each thread of a process that is blocked right now in a read or write that the
    pause would cut short.
    """
    pid = process.member.pid
    streams = {
        descriptor.fd: descriptor.target
        for descriptor in process.descriptors
        if descriptor.target.startswith(("socket:[", "pipe:["))
    }
    if not (ARM and streams):
        return
    for tid, (number, *arguments) in procfs.blocked_calls(pid):
        fd = arguments[0] & 0xFFFFFFFF  # an int is the low half of its register
        if fd not in streams:
            continue
        call = _transfer(number, arguments, streams[fd])
        if call and _blocks(pid, fd):
            yield Finding(
                "short-transfer",
                Severity.WARNING,
                "a thread waits in a read or write, which the pause may end with fewer bytes than the "
                "thread asked for",
                f"{process.who} thread {tid} in {call} on fd {fd} -> {streams[fd]}",
                "none is needed if the program transfers the rest, as sendall() and buffered files do; "
                "otherwise make the program check the returned byte count",
            )


def _transfer(number: int, arguments: list[int], target: str) -> str:
    """Return the name of a system call if a signal could cut it short; else ""."""
    flags = arguments[_FLAGS_ARGUMENT[number]] if number in _FLAGS_ARGUMENT else 0
    if flags & socket.MSG_DONTWAIT:
        return ""
    if number in _RECEIVES:
        return f"{_RECEIVES[number]} with MSG_WAITALL" if flags & socket.MSG_WAITALL else ""
    call = _SENDS.get(number, "")
    # Up to PIPE_BUF bytes are written to a pipe wholly or not at all (pipe(7)).
    atomic = call == "write" and target.startswith("pipe:") and arguments[2] <= select.PIPE_BUF
    return "" if atomic else call


def _blocks(pid: int, fd: int) -> bool:
    flags = re.search(r"flags:\s*([0-7]+)", procfs.fdinfo(pid, fd))
    return flags is not None and not int(flags[1], 8) & os.O_NONBLOCK

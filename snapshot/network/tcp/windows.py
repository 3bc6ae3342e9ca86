"""Corrects a state of a TCP connection's window that the kernel can be in, but refuses to restore.

A socket remembers the sequence number of the segment that last told it its peer's window (`snd_wl1`). That
segment may have arrived out of order. If the socket's receive window then shrinks, as it may when the socket
runs out of memory, the number lies beyond the window. `TCP_REPAIR_WINDOW` refuses that with EINVAL
(net/ipv4/tcp.c, tcp_repair_set_window), so criu could not restore the job.
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.snapshot.criu import images

_SEQUENCE_NUMBERS = 1 << 32


def patch_images(folder: Path) -> None:
    """Move each such number in criu's images back to the next byte that the socket expects.

    Nothing is lost: the number only makes the socket ignore the windows of older segments, and the kernel
    itself resets it when the socket leaves repair mode.
    """
    for path in folder.glob("tcp-stream-*.img"):
        stream = images.head(path, "tcp_stream", "tcp_stream_entry")
        if stream.HasField("snd_wl1") and _is_after(stream.snd_wl1, stream.inq_seq + stream.rcv_wnd):
            stream.snd_wl1 = stream.inq_seq
            images.replace_head(path, stream)


def _is_after(number: int, other: int) -> bool:
    """Compare two sequence numbers, which wrap around."""
    return 0 < (number - other) % _SEQUENCE_NUMBERS < _SEQUENCE_NUMBERS // 2

"""Keeps a rank alive until `recover` has rescued and ended it. Its exit would end the whole job."""

from __future__ import annotations

import os
import re
import time

WAIT_VARIABLE = "CWSNAP_SAME_STEP_WAIT_S"
_LOST_PEER = re.compile(
    r"gloo/transport|Connection (closed|reset) by peer|ncclRemoteError|ncclSystemError|communicator was abort"
)
_waited = False


def await_recovery(why: str) -> None:
    """Wait for the time that the job's environment sets. A process waits only once."""
    global _waited
    seconds = os.environ.get(WAIT_VARIABLE, "")
    if not _waited and seconds.isdecimal() and int(seconds):
        _waited = True
        line = f"cw-snapshot: {why}. This rank waits {seconds} s for `cw-snapshot recover`, and then fails.\n"
        os.write(2, line.encode(errors="replace"))
        # In short sleeps, so that the time stands still while the process is frozen.
        for _ in range(int(seconds)):
            time.sleep(1)


def is_lost_peer(error: BaseException) -> bool:
    return isinstance(error, RuntimeError) and bool(_LOST_PEER.search(str(error)))


def await_if_peer_lost(error: BaseException) -> None:
    """Wait for a recovery if `error` says that another rank is gone. The caller then raises it as it is."""
    if is_lost_peer(error):
        await_recovery(f"another rank is gone ({str(error).splitlines()[0][:200]})")

"""`python struck.py FAULT agent ...`: an agent that dies, or kills its standby, at a chosen moment.

FAULT is a file with `VICTIM MOMENT`, which is removed when the moment comes. VICTIM is `agent` or `standby`.
MOMENT is `send:WORD`, before that message to the standby, or `take:PHASE` or `restore:PHASE`, after it.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

from cw_snapshot.coordinator.node import local_socket

FAULT = Path(sys.argv.pop(1))


def be_agent() -> None:
    from cw_snapshot.cli.main import run
    from cw_snapshot.coordinator.node.quotas.connections import ExecutedHandlers
    from cw_snapshot.coordinator.standby import service

    attendant = [sys.executable, __file__, str(FAULT)]
    service.ForkedHandlers = lambda _module, environment, _needs: ExecutedHandlers(attendant, environment)
    sys.exit(run())


def delay_guard() -> None:
    """Let criu notice our death first. It then kills the half-made tree by itself."""
    guard = subprocess.check_output(["pgrep", "-P", str(os.getpid()), "cw-guard"], text=True).strip()
    os.kill(int(guard), signal.SIGSTOP)
    subprocess.Popen(["sh", "-c", f"sleep 1; kill -CONT {guard}"], start_new_session=True)


def be_attendant(connection: socket.socket) -> None:
    from cw_snapshot.coordinator.standby import client

    def strike(now: str) -> None:
        if now == moment and FAULT.exists():
            if (victim, now) == ("agent", "restore:skeleton"):
                delay_guard()
            FAULT.unlink()
            standby = local_socket.credentials(connection)[0]
            for pid in (os.getppid(), os.getpid()) if victim == "agent" else (standby,):
                os.kill(pid, signal.SIGKILL)

    local_socket.die_with(os.getppid(), signal.SIGKILL)
    victim, moment = FAULT.read_text().split() if FAULT.exists() else ("", "")
    kind, send = moment.partition(":")[0], client.send
    client.send = lambda to, message: (strike(f"send:{message.split()[0]}"), send(to, message))
    if kind in ("take", "restore"):
        from cw_snapshot.coordinator.node.phases import restore, take

        work = take.TakeParticipant if kind == "take" else restore.RestoreParticipant
        do = work.run_phase
        work.run_phase = lambda self, phase: (do(self, phase), strike(f"{kind}:{phase}"))[0]
    from cw_snapshot.coordinator.standby import attendant

    attendant.main(connection)


if __name__ == "__main__":
    be_agent() if sys.argv[1] == "agent" else be_attendant(socket.socket(fileno=int(sys.argv[1])))

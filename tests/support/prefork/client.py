"""Have `server.py` run a command, or execute the command if the server declines.

    python -IS client.py SOCKET wait COMMAND...     exit as the command does
    python -IS client.py SOCKET agent COMMAND...    print the agent's pid and leave it running

It imports only built-in modules, because its own start is what a command now costs.
"""

import _signal
import _socket
import marshal
import posix
import sys


def ask(address: str, mode: str, command: list[str]) -> bytes:
    """Return `started` for an agent, a command's exit status, or `declined`."""
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    try:
        connection.connect(address)
        streams = b"".join(fd.to_bytes(4, sys.byteorder) for fd in (0, 1, 2))
        request = marshal.dumps((posix.getpid(), mode, command, posix.environ))
        connection.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
    except OSError:
        return b"declined"
    return connection.recv(64)


if __name__ == "__main__":
    _, address, mode, *command = sys.argv
    answer = ask(address, mode, command)
    if answer == b"declined":
        if mode == "agent":
            posix.write(1, b"%d\n" % posix.getpid())
        posix.execv(command[0], command)
    if not answer:
        sys.exit("the prefork server has died")
    status = 0 if answer == b"started" else int(answer)
    if status < 0:
        if status != -_signal.SIGKILL:
            _signal.signal(-status, _signal.SIG_DFL)
        posix.kill(posix.getpid(), -status)
    posix._exit(status)

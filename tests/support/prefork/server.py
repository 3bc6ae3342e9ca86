"""Import all of cw-snapshot, then run each client's command in a fork. Exits when stdin ends.

python -I server.py SOCKET PADDING
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import marshal
import os
import pkgutil
import resource
import runpy
import select
import signal
import socket
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

_REQUEST_BYTES = 1 << 18
_INHERITED = ("Umask", "Uid", "Gid", "Groups", "SigBlk", "SigIgn", "Cap", "NoNewPrivs", "Seccomp", "Cpus_")
_READ_AT_START = (b"LD_", b"LC_", b"LANG", b"PYTHON", b"TZ", b"GLIBC_", b"MALLOC_")
_RAISED_BY_COMMANDS = (resource.RLIMIT_NOFILE, resource.RLIMIT_CORE)
"""Soft limits that change in pytest when a test runs a command in its own process."""
_libc = ctypes.CDLL(None, use_errno=True)


def unchangeable(pid: int, environment: Mapping[bytes, bytes]) -> list[object]:
    """Return what a fork keeps from the server, and so must be the same in the client."""
    proc = Path(f"/proc/{pid}")
    return [
        [line for line in (proc / "status").read_text().splitlines() if line.startswith(_INHERITED)],
        [(proc / name).read_text() for name in ("cgroup", "oom_score_adj")],
        [resource.prlimit(pid, limit)[limit in _RAISED_BY_COMMANDS :] for limit in range(16)],
        [os.readlink(proc / "ns" / name) for name in ("pid", "user", "ipc", "cgroup")],
        os.getpriority(os.PRIO_PROCESS, pid),
        {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)},
    ]


def import_all() -> None:
    for folder in ("cli", "coordinator", "lab", "snapshot", "storage"):
        package = importlib.import_module(f"cw_snapshot.{folder}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread"


def calibrate_once() -> None:
    """Measure this machine's speed here, for all forks.

    A machine does so rarely, but every test has a new state directory, and would spend a third of each take's
    processor time on it.
    """
    from cw_snapshot.snapshot.preflight.prediction import calibration

    measured = calibration.measure()
    calibration.measure = lambda: measured


def serve(listener: socket.socket, own: list[object]) -> tuple[str, list[str], dict, list[int]]:
    """Fork for each client. Returns only in a fork: the client's request, and its streams."""
    forks: dict[int, tuple[int, socket.socket]] = {}  # by pidfd
    waiting: dict[socket.socket, int] = {}  # the pidfd of each client's command
    while True:
        ready = select.select([0, listener, *forks, *waiting], [], [])[0][0]
        if ready == 0:
            os._exit(0)
        if ready in waiting:  # the client has died
            signal.pidfd_send_signal(waiting.pop(ready), signal.SIGKILL)
        elif ready in forks:
            pid, client = forks.pop(ready)
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            with client, suppress(OSError):
                client.send(b"%d" % status)
            waiting.pop(client, None)
            os.close(ready)
        else:
            client = listener.accept()[0]
            request, streams, _, _ = socket.recv_fds(client, _REQUEST_BYTES, 3)
            try:
                caller, mode, command, environment = marshal.loads(request)  # noqa: S302
                alike = unchangeable(caller, environment) == own
            except (EOFError, OSError):  # the client has died
                alike = False
            if not alike:
                with client, suppress(OSError):
                    client.send(b"declined")
            elif pid := os.fork():
                forks[pidfd := os.pidfd_open(pid)] = pid, client
                if mode == "wait":
                    waiting[client] = pidfd
            else:
                enter(caller)
                if mode == "agent":
                    os.setsid()
                    os.write(streams[1], b"%d\n" % os.getpid())
                    client.send(b"started")
                for other in (listener, client, *(other for _, other in forks.values())):
                    other.close()
                for pidfd in forks:
                    os.close(pidfd)
                return mode, command, environment, streams
            for fd in streams:
                os.close(fd)


def enter(pid: int) -> None:
    """Take the namespaces, the working folder and the soft limits of a process."""
    for limit in _RAISED_BY_COMMANDS:
        resource.setrlimit(limit, resource.prlimit(pid, limit))
    folder = os.open(f"/proc/{pid}/cwd", os.O_PATH)
    for name in ("net", "uts", "mnt"):
        if os.readlink(f"/proc/{pid}/ns/{name}") != os.readlink(f"/proc/self/ns/{name}"):
            with Path(f"/proc/{pid}/ns/{name}").open() as namespace:
                assert _libc.setns(namespace.fileno(), 0) == 0, os.strerror(ctypes.get_errno())
    os.fchdir(folder)
    os.close(folder)


def show_as(command: Sequence[str]) -> None:
    """Overwrite /proc/self/cmdline, by which labs and tests tell agents, spawners and workers apart.

    It keeps its length, so empty words follow the command.
    """
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    line = b"\0".join(map(os.fsencode, command))[: end - start - 1]
    ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)


def fork_spawner(agent: Sequence[str]) -> None:
    """Fork the process that becomes the agent's first spawner, while the agent has no threads yet."""
    from cw_snapshot.coordinator.node.spawner import SPAWNER, WorkerLauncher

    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if (pid := os.fork()) == 0:
        ours.close()
        show_as([*agent[: agent.index("agent")], SPAWNER])
        with theirs:
            request, fds, _, _ = socket.recv_fds(theirs, _REQUEST_BYTES, 1)
        if not request:
            os._exit(0)
        command, environment, number = marshal.loads(request)  # noqa: S302
        if fds[0] != number:
            os.dup2(fds[0], number)
            os.close(fds[0])
        run(command, {os.fsencode(name): os.fsencode(value) for name, value in environment.items()})
    theirs.close()
    afresh = WorkerLauncher._run

    def once(workers: Any, fd: int, *arguments: str) -> Any:
        WorkerLauncher._run = afresh
        request = marshal.dumps(([*workers._program, *arguments], workers._environment, fd))
        with ours:
            socket.send_fds(ours, [request], [fd])
        reaper = threading.Thread(target=os.waitpid, args=(pid, 0), daemon=True)
        return SimpleNamespace(reap_in_background=reaper.start)

    WorkerLauncher._run = once


def run(command: Sequence[str], environment: Mapping[bytes, bytes]) -> NoReturn:
    """Do what executing `command` would."""
    os.environb.clear()
    os.environb.update(environment)
    if Path(command[0]).name == "cw-snapshot":  # as cli/entry.py does
        command = [sys.executable, "-I", "-m", "cw_snapshot.cli", *command[1:]]
        if "OPENBLAS_NUM_THREADS" not in os.environ:
            os.environ |= {"OPENBLAS_NUM_THREADS": "1", "CW_SNAPSHOT_OWN_OPENBLAS": "1"}
    show_as(command)
    words = [*command[2 if command[1] == "-I" else 1 :]]
    status = 1

    def end() -> None:
        """Exit without unloading the modules, which would copy every page of the server."""
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(status)

    atexit.register(end)
    try:
        if words[0] == "-m":
            sys.argv = words[1:]
            if words[1] != "cw_snapshot.cli":
                del sys.modules[words[1]]
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = words
            sys.path.insert(0, str(Path(words[0]).parent))
            runpy.run_path(words[0], run_name="__main__")
        status = 0
    except SystemExit as ended:
        status = int(ended.code or 0) if isinstance(ended.code, int | None) else 1
        raise
    sys.exit(status)


def main() -> None:
    own = unchangeable(os.getpid(), os.environb)
    gc.disable()
    import_all()
    calibrate_once()
    gc.freeze()
    gc.enable()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(sys.argv[1])
    listener.listen()
    os.write(1, b"ready\n")
    mode, command, environment, streams = serve(listener, own)
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    if mode == "agent":
        fork_spawner(command)
    run(command, environment)


if __name__ == "__main__":
    main()

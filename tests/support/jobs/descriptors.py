"""A job that opens the descriptors and mappings that it is told to, and later checks each of them.

    descriptors.py FOLDER PARENT'S... -- CHILD'S...

It prints "ready", waits for FOLDER/go, prints "wrong KIND: why" for each fault, and then "end". The child
inherits what the parent has opened. Each kind has the path FOLDER/KIND and a port of its own.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import platform
import select
import signal
import socket
import stat
import struct
import sys
import threading
import time
import traceback
import tty
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

Kind = Callable[[Path], Iterator[object]]
"""Opens, yields, and checks."""
TAKEN: dict[str, Kind] = {}
REFUSED: dict[str, tuple[Kind, str]] = {}
"""With the finding's code."""
INTERFACE, INDEX, ADDRESS = "mix0", 77, "192.0.2.77"
TEXT = b"0123456789" * 500
libc = ctypes.CDLL(None, use_errno=True)
_ARM = platform.machine() == "aarch64"


def taken(kind: Kind) -> Kind:
    TAKEN[kind.__name__] = kind
    return kind


def refused(code: str) -> Callable[[Kind], Kind]:
    return lambda kind: REFUSED.setdefault(kind.__name__, (kind, code))[0]


def port(path: Path) -> int:
    return 20000 + list(TAKEN).index(path.name)


def call(result: int) -> int:
    assert result >= 0, os.strerror(ctypes.get_errno())
    return result


def filled(path: Path, flags: int = os.O_RDWR) -> int:
    path.write_bytes(TEXT)
    return os.open(path, flags)


def byte_range(kind: int, start: int, length: int) -> bytes:
    return struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0)


def locks(fd: int) -> list[list[str]]:
    """Kind, access and range of each."""
    rows = map(str.split, Path(f"/proc/self/fdinfo/{fd}").read_text().splitlines())
    return sorted([row[2], row[4], *row[7:]] for row in rows if row[0] == "lock:")


def keeps_locks(fd: int) -> Iterator[None]:
    before = locks(fd)
    yield
    assert before and locks(fd) == before, locks(fd)


def own_group() -> Path:
    """Of the pids controller."""
    groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    return Path(f"/sys/fs/cgroup/pids{groups['pids']}" if "pids" in groups else f"/sys/fs/cgroup{groups['']}")


def echoes(near: socket.socket, far: socket.socket) -> None:
    near.send(b"later")
    assert far.recv(9) == b"later"


def accepts(server: socket.socket, address: str | tuple[str, int], family: int = socket.AF_INET) -> None:
    client = socket.socket(family)
    client.connect(address)
    echoes(client, server.accept()[0])


# -- files ------------------------------------------------------------------------------------------


@taken
def read_file(path: Path) -> Iterator[None]:
    os.read(fd := filled(path, os.O_RDONLY), 3)
    twin = os.dup(fd)
    yield
    assert (os.read(fd, 2), os.read(twin, 2)) == (b"34", b"56")


@taken
def written_file(path: Path) -> Iterator[None]:
    os.write(fd := filled(path), b"ab")
    yield
    os.write(fd, b"cd")
    assert path.read_bytes() == b"abcd" + TEXT[4:]


@taken
def mapped_file(path: Path) -> Iterator[None]:
    shared = mmap.mmap(filled(path), 0)
    shared[:2] = b"ab"
    yield
    shared[2:4] = b"cd"
    assert path.read_bytes() == b"abcd" + TEXT[4:]


@taken
def privately_mapped_file(path: Path) -> Iterator[None]:
    private = mmap.mmap(filled(path, os.O_RDONLY), 0, access=mmap.ACCESS_COPY)
    private[:2] = b"ab"
    yield
    assert (private[:], path.read_bytes()) == (b"ab" + TEXT[2:], TEXT)


@taken
def deleted_file(path: Path) -> Iterator[None]:
    path.mkdir()
    fd = filled(path / "file")
    (path / "file").unlink()
    yield
    assert (os.read(fd, 9999), os.fstat(fd).st_nlink) == (TEXT, 0)


@taken
def nameless_file(path: Path) -> Iterator[None]:
    path.mkdir()
    os.write(fd := os.open(path, os.O_TMPFILE | os.O_RDWR), TEXT)
    yield
    assert os.pread(fd, 9999, 0) == TEXT


@taken
def folder(path: Path) -> Iterator[None]:
    path.mkdir()
    fd = os.open(path, os.O_RDONLY)
    yield
    assert os.path.samestat(os.fstat(fd), path.stat())


@taken
def deleted_folder(path: Path) -> Iterator[None]:
    (path / "inner").mkdir(parents=True)
    fd = os.open(path / "inner", os.O_RDONLY)
    (path / "inner").rmdir()
    yield
    assert stat.S_ISDIR(os.fstat(fd).st_mode) and not (path / "inner").exists()


@taken
def path_only(path: Path) -> Iterator[None]:
    fd = filled(path, os.O_PATH)
    yield
    assert os.path.samestat(os.fstat(fd), path.stat())


@taken
def link(path: Path) -> Iterator[None]:
    path.symlink_to("nowhere")
    fd = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    yield
    assert os.readlink("", dir_fd=fd) == "nowhere"


@taken
def device(path: Path) -> Iterator[None]:
    os.mknod(path, stat.S_IFCHR | 0o600, os.makedev(1, 5))
    fds = [os.open(name, os.O_RDONLY) for name in (path, "/dev/full", "/dev/urandom")]
    zeros = mmap.mmap(os.open("/dev/zero", os.O_RDONLY), 4096, access=mmap.ACCESS_COPY)
    zeros[0] = 7
    yield
    assert [os.minor(os.fstat(fd).st_rdev) for fd in fds] == [5, 7, 9] and zeros[:2] == b"\7\0"


@taken
def node_status(_: Path) -> Iterator[None]:
    fds = [os.open(name, os.O_RDONLY) for name in ("/proc/meminfo", "/sys/devices/system/cpu/online")]
    yield
    assert all(os.pread(fd, 99, 0) for fd in fds)


@taken
def own_status(_: Path) -> Iterator[None]:
    """Of the process, of a thread, and of a thread that has ended."""
    fds = [os.open(f"/proc/{name}/stat", os.O_RDONLY) for name in ("self", "thread-self")]
    thread = threading.Thread(target=lambda: fds.append(os.open("/proc/thread-self/stat", os.O_RDONLY)))
    thread.start()
    thread.join()
    # `join` returns before the kernel's thread ends, which could still take a signal that `signalfd` awaits.
    while Path(f"/proc/self/task/{thread.native_id}").exists():
        time.sleep(0.001)
    yield
    assert [int(os.pread(fd, 99, 0).split()[0]) for fd in fds[:2]] == [os.getpid()] * 2
    with suppress(ProcessLookupError):
        raise AssertionError(os.pread(fds[2], 99, 0))


@taken
def cgroup_file(_: Path) -> Iterator[None]:
    fd = os.open(own_group() / "cgroup.procs", os.O_RDONLY)
    yield
    assert os.path.samestat(os.fstat(fd), (own_group() / "cgroup.procs").stat())


# -- locks ------------------------------------------------------------------------------------------


@taken
def flock(path: Path) -> Iterator[None]:
    fcntl.flock(fd := filled(path), fcntl.LOCK_EX)
    yield from keeps_locks(fd)


@taken
def shared_flock(path: Path) -> Iterator[None]:
    fcntl.flock(fd := filled(path, os.O_RDONLY), fcntl.LOCK_SH)
    yield from keeps_locks(fd)


@taken
def folder_flock(path: Path) -> Iterator[None]:
    path.mkdir()
    fcntl.flock(fd := os.open(path, os.O_RDONLY), fcntl.LOCK_EX)
    yield from keeps_locks(fd)


@taken
def posix_lock(path: Path) -> Iterator[None]:
    fcntl.lockf(fd := filled(path), fcntl.LOCK_EX, 10, 100)
    fcntl.lockf(fd, fcntl.LOCK_SH, 0, 1000)
    yield from keeps_locks(fd)


@taken
def inherited_lock(path: Path) -> Iterator[None]:
    """A worker locks through the descriptor that it has inherited."""
    fd, (told, tell), (asked, ask) = filled(path), os.pipe(), os.pipe()
    if not (pid := os.fork()):
        fcntl.lockf(fd, fcntl.LOCK_EX, 10, 100)
        os.write(tell, b"x")
        os.read(asked, 1)
        os._exit(locks(fd) != [["POSIX", "WRITE", "100", "109"]])
    os.read(told, 1)
    yield
    os.write(ask, b"x")
    assert os.waitpid(pid, 0)[1] == 0


@taken
def mapped_lock(path: Path) -> Iterator[None]:
    """As SQLite has on its WAL index, and LMDB on its lock table."""
    with mmap.mmap(fd := filled(path), 0):
        fcntl.lockf(fd, fcntl.LOCK_EX, 10, 100)
        yield from keeps_locks(fd)


@taken
def ofd_lock(path: Path) -> Iterator[None]:
    fcntl.fcntl(fd := filled(path), fcntl.F_OFD_SETLK, byte_range(fcntl.F_WRLCK, 100, 10))
    yield from keeps_locks(fd)


@taken
def read_lease(path: Path) -> Iterator[None]:
    fcntl.fcntl(fd := filled(path, os.O_RDONLY), fcntl.F_SETLEASE, fcntl.F_RDLCK)
    yield from keeps_locks(fd)


# -- pipes and the kernel's objects -----------------------------------------------------------------


@taken
def pipe(_: Path) -> Iterator[None]:
    (near, far), (half, closed) = os.pipe(), os.pipe()
    os.write(far, b"a")
    os.write(closed, b"b")
    os.close(closed)
    yield
    os.write(far, b"c")
    assert (os.read(near, 9), os.read(half, 9), os.read(half, 9)) == (b"ac", b"b", b"")


@taken
def fifo(path: Path) -> Iterator[None]:
    os.mkfifo(path)
    os.write(fd := os.open(path, os.O_RDWR), b"a")
    yield
    path.write_bytes(b"b")
    assert os.read(fd, 9) == b"ab"


@taken
def terminal(_: Path) -> Iterator[None]:
    master, slave = os.openpty()
    tty.setraw(slave)
    yield
    os.write(master, b"a")
    assert os.read(slave, 9) == b"a"


@taken
def eventfd_in_epoll(_: Path) -> Iterator[None]:
    poll, fd = select.epoll(), os.eventfd(5)
    poll.register(fd, select.EPOLLIN)
    yield
    assert (poll.poll(0), os.eventfd_read(fd), poll.poll(0)) == ([(fd, select.EPOLLIN)], 5, [])


@taken
def signalfd(_: Path) -> Iterator[None]:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    fd = call(libc.signalfd(-1, struct.pack("Q120x", 1 << signal.SIGUSR1 - 1), 0))
    os.kill(os.getpid(), signal.SIGUSR1)
    yield
    assert struct.unpack_from("I", os.read(fd, 128)) == (signal.SIGUSR1,)


@taken
def timerfd(_: Path) -> Iterator[None]:
    fd = call(libc.timerfd_create(time.CLOCK_MONOTONIC, 0))
    call(libc.timerfd_settime(fd, 0, struct.pack("4q", 0, 10**7, 0, 10**7), None))
    yield
    assert os.read(fd, 8) and os.read(fd, 8)


@taken
def inotify(path: Path) -> Iterator[None]:
    path.mkdir()
    call(libc.inotify_add_watch(fd := call(libc.inotify_init()), bytes(path), 0x100))
    yield
    (path / "made").touch()
    assert b"made" in os.read(fd, 999)


@taken
def pidfd(_: Path) -> Iterator[None]:
    if not (pid := os.fork()):
        os._exit(0)
    own, exited = os.pidfd_open(os.getpid()), os.pidfd_open(pid)
    os.waitpid(pid, 0)
    yield
    assert select.select([own, exited], [], [], 0)[0] == [exited]


@taken
def memfd(_: Path) -> Iterator[None]:
    os.write(fd := os.memfd_create("mix", os.MFD_ALLOW_SEALING), TEXT)
    fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW)
    shared, anonymous = mmap.mmap(fd, 0), mmap.mmap(-1, 4096)
    anonymous[0] = 7
    yield
    shared[:1] = b"a"
    assert (os.pread(fd, 2, 0), anonymous[0]) == (b"a1", 7)
    assert fcntl.fcntl(fd, fcntl.F_GET_SEALS) & fcntl.F_SEAL_GROW


@taken
def namespace(_: Path) -> Iterator[None]:
    names = [f"/proc/self/ns/{kind}" for kind in ("net", "ipc", "uts", "mnt", "pid", "user", "cgroup")]
    fds = [os.open(name, os.O_RDONLY) for name in names]
    yield
    assert [os.readlink(f"/proc/self/fd/{fd}") for fd in fds] == list(map(os.readlink, names))


@taken
def sysv(_: Path) -> Iterator[None]:
    libc.shmat.restype = ctypes.c_void_p
    segment, semaphore = call(libc.shmget(0, 4096, 0o600)), call(libc.semget(0, 1, 0o600))
    ctypes.memmove(libc.shmat(segment, None, 0), b"a", 1)
    call(libc.semctl(semaphore, 0, 16, 5))  # SETVAL
    yield
    assert (ctypes.string_at(libc.shmat(segment, None, 0)), libc.semctl(semaphore, 0, 12)) == (b"a", 5)


# -- processes --------------------------------------------------------------------------------------


@taken
def zombie(_: Path) -> Iterator[None]:
    """A command that was started, and not waited for."""
    if not (pid := os.fork()):
        os._exit(7)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    yield
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


@taken
def short_lived_processes(path: Path) -> Iterator[None]:
    """As a loader has that runs a command for each sample."""
    if not (loader := os.fork()):
        number = 0
        while not path.exists():
            number = (number + 1) % 100
            if not (pid := os.fork()):
                time.sleep(0.01)
                os._exit(number)
            time.sleep(0.02)
            if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != number:
                os._exit(1)
        os._exit(0)
    yield
    path.touch()
    assert os.waitpid(loader, 0)[1] == 0


# -- sockets ----------------------------------------------------------------------------------------


@taken
def tcp_listener(path: Path) -> Iterator[None]:
    server = socket.create_server((ADDRESS, port(path)))
    yield
    accepts(server, (ADDRESS, port(path)))


@taken
def dual_stack_listener(path: Path) -> Iterator[None]:
    server = socket.create_server(("::", port(path)), family=socket.AF_INET6, dualstack_ipv6=True)
    yield
    accepts(server, ("127.0.0.1", port(path)))


@taken
def bound_tcp(path: Path) -> Iterator[None]:
    (server := socket.socket()).bind(("127.0.0.1", port(path)))
    yield
    server.listen()
    accepts(server, ("127.0.0.1", port(path)))


@taken
def tcp_connection(path: Path) -> Iterator[None]:
    with socket.create_server((ADDRESS, port(path))) as server:
        near, far = socket.create_connection(server.getsockname()), server.accept()[0]
    far.send(b"early")
    yield
    assert near.recv(9) == b"early"
    echoes(near, far)


@taken
def udp(path: Path) -> Iterator[None]:
    near, far = socket.socket(type=socket.SOCK_DGRAM), socket.socket(type=socket.SOCK_DGRAM)
    far.bind((ADDRESS, port(path)))
    near.connect(far.getsockname())
    yield
    echoes(near, far)


@taken
def on_interface(_: Path) -> Iterator[None]:
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, INTERFACE.encode())
    yield
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).startswith(INTERFACE.encode())


@taken
def packet(_: Path) -> Iterator[None]:
    (sock := socket.socket(socket.AF_PACKET, socket.SOCK_RAW)).bind((INTERFACE, 0x88B5))
    yield
    assert sock.getsockname()[:2] == (INTERFACE, 0x88B5)


@taken
def netlink(_: Path) -> Iterator[None]:
    (sock := socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)).bind((0, 0))
    yield
    sock.send(struct.pack("=IHHII16x", 32, 18, 0x301, 1, 0))  # RTM_GETLINK
    assert b"lo\0" in sock.recv(1 << 16)


@taken
def unix_pair(path: Path) -> Iterator[None]:
    """With a descriptor in flight."""
    near, far = socket.socketpair()
    socket.send_fds(near, [b"a"], [fd := filled(path, os.O_RDONLY)])
    os.close(fd)
    yield
    assert os.read(socket.recv_fds(far, 1, 1)[1][0], 3) == b"012"
    echoes(near, far)


@taken
def unix_listener(path: Path) -> Iterator[None]:
    path.mkdir()
    server = socket.create_server(str(path / "s"), family=socket.AF_UNIX)
    yield
    accepts(server, str(path / "s"), socket.AF_UNIX)


@taken
def abstract_listener(path: Path) -> Iterator[None]:
    server = socket.create_server(f"\0{path.name}", family=socket.AF_UNIX)
    yield
    accepts(server, f"\0{path.name}", socket.AF_UNIX)


@taken
def to_collector(path: Path) -> Iterator[None]:
    """As to syslog: the other end is the test's. A send arrives if a collector is there, and else fails."""
    (sock := socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).connect(str(path))
    yield
    try:
        sock.send(b"later")
    except OSError:
        assert not path.exists()
    else:
        assert path.exists()


# -- what no restore brings back --------------------------------------------------------------------


@refused("fanotify")
def fanotify(_: Path) -> Iterator[int]:
    yield call(libc.fanotify_init(0, os.O_RDONLY))


@refused("device-file")
def tun(path: Path) -> Iterator[int]:
    os.mknod(path, stat.S_IFCHR | 0o600, os.makedev(10, 200))
    yield os.open(path, os.O_RDWR)


@refused("message-queue")
def message_queue(_: Path) -> Iterator[int]:
    yield call(libc.mq_open(b"/mix", os.O_CREAT | os.O_RDWR, 0o600, None))


@refused("write-lease")
def write_lease(path: Path) -> Iterator[int]:
    yield fcntl.fcntl(filled(path), fcntl.F_SETLEASE, fcntl.F_WRLCK)


@refused("namespace-file")
def former_namespace(_: Path) -> Iterator[int]:
    own = os.open("/proc/self/ns/uts", os.O_RDONLY)
    call(libc.unshare(0x04000000))
    other = os.open("/proc/self/ns/uts", os.O_RDONLY)
    call(libc.setns(own, 0))
    yield other


@refused("pidfd-outside")
def pidfd_of_init(_: Path) -> Iterator[int]:
    yield os.pidfd_open(1)


@refused("userfaultfd")
def userfaultfd(_: Path) -> Iterator[int]:
    yield call(libc.syscall(282 if _ARM else 323, 0))


@refused("bpf")
def bpf_map(_: Path) -> Iterator[int]:
    yield call(libc.syscall(280 if _ARM else 321, 0, struct.pack("4I", 2, 4, 4, 1), 16))


@refused("linux-aio")
def aio(_: Path) -> Iterator[int]:
    yield call(libc.syscall(0 if _ARM else 206, 1, ctypes.byref(ctypes.c_ulong())))


@refused("unknown-descriptor")
def path_of_socket(path: Path) -> Iterator[int]:
    os.mknod(path, stat.S_IFSOCK | 0o600)
    yield os.open(path, os.O_PATH)


@refused("unknown-descriptor")
def mount_context(_: Path) -> Iterator[int]:
    yield call(libc.syscall(430, b"tmpfs", 0))  # fsopen


@refused("not-restorable")
def signals_to_init(_: Path) -> Iterator[int]:
    """/proc does not show it."""
    yield fcntl.fcntl(os.pipe()[0], fcntl.F_SETOWN, 1)


def _open(top: Path, names: list[str]) -> dict[str, Iterator[object]]:
    opened = {name: (TAKEN.get(name) or REFUSED[name][0])(top / name) for name in names}
    for one in opened.values():
        next(one)
    return opened


def _check(top: Path, opened: dict[str, Iterator[object]]) -> None:
    while not (top / "go").exists():
        time.sleep(0.02)
    for name, one in opened.items():
        try:
            next(one, None)
        except (AssertionError, OSError):
            print(f"wrong {name}: {traceback.format_exc()}", flush=True)


def main(top: Path, names: list[str]) -> None:
    parents = _open(top, names[: names.index("--")])
    if child := os.fork():
        _check(top, parents)
        print("end" if os.waitpid(child, 0)[1] == 0 else "wrong child", flush=True)
    else:
        childs = _open(top, names[names.index("--") + 1 :])
        print("ready", flush=True)
        _check(top, childs)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])

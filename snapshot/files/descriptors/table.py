"""The table of descriptor and mapping types: what a restore needs for each, or why it is refused. No I/O.

The rows follow criu 4.1 and 4.2: dump_one_file and dump_chrdev in criu/files.c, dump_socket in
criu/sockets.c, and handle_vma in criu/proc_parse.c. Whatever fits no row is :data:`UNKNOWN`, and is refused.
/proc does not show F_SETOWN, so that row is found only in criu's images, after the pause.
"""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import rdma
from cw_snapshot.snapshot.gpu.backend import AmdBackend, DriverFeature


@dataclass(frozen=True, slots=True)
class DescriptorType:
    """One type of descriptor or mapping, such as a pipe: either what a restore needs for it and the modules
    that handle it, or why a take refuses it.
    """

    name: str
    need: str = "nothing"
    checks: tuple[str, ...] = ()
    """The modules that handle this type, as paths below snapshot/."""
    refusal: Finding | None = None
    """The finding with which a take refuses this type of descriptor; None if it is supported. The caller adds
    which process and descriptor it is about.
    """
    forcible: bool = False
    """Whether a restore may work although a take refuses this type of descriptor. If so, `take --force
    --stop` is allowed to end the job.
    """


TABLE: list[DescriptorType] = []


def _row(name: str, need: str = "nothing", *checks: str) -> DescriptorType:
    """Add a supported type to :data:`TABLE`, and return it. `need` says what a restore needs for it."""
    TABLE.append(DescriptorType(name, need, checks))
    return TABLE[-1]


def _refused(
    code: str,
    name: str,
    what: str,
    fix: str = "close the descriptor before the take",
    *,
    forcible: bool = False,
) -> DescriptorType:
    """Add a refused type to :data:`TABLE`, and return it. `code`, `what` and `fix` make up its finding."""
    TABLE.append(
        DescriptorType(name, refusal=Finding(code, Severity.REFUSAL, what, fix=fix), forcible=forcible)
    )
    return TABLE[-1]


_NODE = "files/descriptors/node_findings.py"
_PATHS = "files/restore/missing_paths.py"
_PORTS = "network/bound_ports.py"

FILE = _row("regular file, open or mapped", "the same content at its path", "files/restore/rules.py")
LIBRARY = _row(
    "mapped library of the system", "the same build, or the snapshot's copy", "files/libraries/restore.py"
)
CACHE = _row("mapped cache of SSSD or nscd", "nothing; it reads as stale", "images/edits/daemon_caches.py")
LOCK = _row(
    "flock, POSIX or OFD lock, read lease",
    "nobody else holds one",
    "files/descriptors/locks.py",
    "files/descriptors/posix_locks.py",
)
DELETED = _row(
    "deleted file or folder",
    "a writable place for it",
    "files/special/ghosts.py",
    "files/special/deleted_links.py",
    _NODE,
)
FOLDER = _row(
    "folder",
    "a folder at its path; if half read, in the same order",
    _PATHS,
    "files/descriptors/folder_positions.py",
)
LINK = _row("symbolic link (O_PATH)", "a link at its path", _NODE)
KERNEL_FILE = _row(
    "file of /proc, /sys or a cgroup", "its counterpart on the node", "files/proc_sys/rules.py"
)
PIPE = _row("pipe", "both ends in the job, or it is the job's stdio", "files/descriptors/pipes.py")
FIFO = _row("FIFO", "a FIFO at its path; unread bytes only once", _PATHS, "files/descriptors/pipes.py", _NODE)
DEVICE = _row("/dev/null, zero, full, random, urandom, kmsg", "the device, with its mode", _NODE)
TERMINAL = _row("pseudo-terminal", "its master in the job; a free number", "files/special/terminals.py")
EVENTFD = _row("eventfd", "nothing; some state is lost", "files/special/event_losses.py")
EPOLL = _row("epoll")
SIGNALFD = _row("signalfd")
TIMERFD = _row("timerfd", "a repaired image", "files/special/timers.py")
INOTIFY = _row("inotify", "the watched files, or substitutes", "files/special/watches.py")
PIDFD = _row("pidfd of a process of the job, or of one that has exited")
MEMFD = _row("memfd, shared anonymous memory")
NAMESPACE = _row("namespace of the job")
TCP = _row(
    "TCP socket",
    "its address and port",
    _PORTS,
    "preflight/job/socket_findings.py",
    "network/mptcp.py",
)
UDP = _row("UDP socket", "its address, port and interface", _PORTS, _NODE)
RAW = _row("raw, ping or packet socket", "its interface", _NODE)
NETLINK = _row("netlink socket")
UNIX = _row(
    "unix socket",
    "its path or abstract name; without its peer it is reset",
    _PATHS,
    _NODE,
    "network/unix/findings.py",
    "network/unix/datagram_peers.py",
)
MEMORY = _row("private anonymous memory, heap, stack")
HUGE = _row("hugetlb memory", "free huge pages", _NODE)
SYSV = _row("SysV shared memory in the job's ipc namespace")
VDSO = _row("vdso, vvar, vsyscall", "a kernel of the same architecture", "images/metadata/platform_info.py")

IO_URING = _refused(
    "io-uring",
    "io_uring",
    "io_uring can't be dumped (checkpoint-restore/criu#2131)",
    "start the job with `cw-snapshot run` (in a container: behind cw-standby), without --allow-io-uring, or "
    "deny io_uring_setup in the container's seccomp profile; libraries then fall back to epoll",
)
# Neither /proc nor the ring shows requests in flight: the ring holds completions only (fs/aio.c).
AIO = _refused(
    "linux-aio",
    "Linux AIO ring",
    "the job uses Linux AIO: the pause ends io_getevents early, and requests in flight never complete after "
    "a restore",
    "turn Linux AIO off (DeepSpeed: offload to `cpu`, not `nvme`; MySQL: innodb_use_native_aio=0), or use "
    "`--force` when you know that no request is in flight",
    forcible=True,
)
NVIDIA = _refused(
    "gpu",
    "NVIDIA device, without `--gpu`",
    "the job uses GPUs",
    "start such jobs with `run --gpu` (docs/guides/gpu.md). For this one, pass `--gpu`, or set `gpu: true` "
    "in a policy",
)
AMD = _refused("gpu-amd", "AMD GPU", *AmdBackend.missing_support(DriverFeature.CHECKPOINTS))
RDMA = _refused(
    "uverbs",
    "RDMA device",
    "RDMA devices can't be dumped",
    "for NCCL, start the job with `run --gpu` as docs/guides/gpu.md says under InfiniBand; keep other "
    "libraries on TCP (UCX_TLS=tcp,self,sysv)",
)
OTHER_DEVICE = _refused(
    "device-file", "any other device, tun among them", "an open device file can't be dumped", forcible=True
)
USERFAULTFD = _refused("userfaultfd", "userfaultfd", "criu can't dump a userfaultfd")
PERF = _refused("perf-event", "perf event", "criu can't dump a perf event; stop the profiler")
FANOTIFY = _refused("fanotify", "fanotify", "criu can't dump this fanotify descriptor", forcible=True)
BPF = _refused("bpf", "BPF map, program or link", "a BPF object belongs to this node's kernel", forcible=True)
UPROBES = _refused(
    "uprobes",
    "uprobes page",
    "a tracer has put a uprobe into the job, and criu can't dump the page that the uprobe leaves in the job",
    "stop the tracer or eBPF profiler, and start the job again",
)
QUEUE = _refused("message-queue", "POSIX message queue", "criu can't dump a POSIX message queue's messages")
HOST_SYSV = _refused(
    "sysv-shm",
    "SysV shared memory of the host",
    "the job uses SysV shared memory of the host's ipc namespace, which criu can't dump",
    "start the job with `cw-snapshot run`, which gives it an ipc namespace of its own",
)
MEMFD_PROGRAM = _refused(
    "memfd-program",
    "program in a memfd",
    "a process runs a program from a memfd, which criu dumps but can't restore",
    "run the program from a file",
)
OTHER_PIDFD = _refused(
    "pidfd-outside",
    "pidfd of a thread, or of a process outside the job",
    "criu can't dump a pidfd of a thread, or of a process outside the job",
)
OTHER_NAMESPACE = _refused(
    "namespace-file",
    "any other namespace",
    "the job has a descriptor of a namespace that the job is not in; that descriptor can't be restored",
)
OTHER_OWNER = _refused(
    "not-restorable",
    "descriptor that signals a process outside the job (F_SETOWN)",
    "a descriptor sends its signals to a process outside the job, which a restore can't find",
)
OUTSIDE_PIPE = _refused(
    "pipe-outside",
    "pipe to a process outside the job",
    "the other end of a pipe is outside the job: a restored job would read end-of-file, or get SIGPIPE",
    "start the other process as part of the job, or use `--force` if the job does not use this pipe",
    forcible=True,
)
WRITE_LEASE = _refused(
    "write-lease",
    "write lease",
    "a take reads the job's files, which would break its write lease and send it SIGIO",
    "release the lease before the take",
    forcible=True,
)
UNKNOWN = _refused(
    "unknown-descriptor",
    "anything else",
    "the job has a descriptor or mapping of a type that can't be restored",
)


@dataclass(frozen=True, slots=True)
class DescriptorInfo:
    """What /proc shows of a descriptor or mapping. A field that could not be read is 0 or empty."""

    name: str
    """The target of a descriptor's link in /proc/PID/fd, or a mapping's name in /proc/PID/maps."""
    mode: int = 0
    device: int = 0
    """The device number (st_rdev), if it is a device file."""
    file_system: int = 0
    """The magic number (f_type of statfs(2)) of the file system that has the open or mapped file."""
    protocol: str = ""
    """A socket's protocol, named as in /proc/net/protocols."""
    outside: bool = False
    """Whether the descriptor or mapping refers to something outside the job: another process (a pidfd),
    another namespace, or a SysV segment of the host.
    """


_BY_PREFIX = {
    **dict.fromkeys(rdma.OPEN_FILES, RDMA),
    "/dev/nvidia": NVIDIA,
    **dict.fromkeys(AmdBackend.devices, AMD),
    "/[aio]": AIO,
    "/anon_hugepage": HUGE,
    "/memfd:": MEMFD,
    "/dev/zero (deleted)": MEMFD,
    "[anon_shmem:": MEMFD,
    "[anon:": MEMORY,
    "pipe:[": PIPE,
    "anon_inode:bpf": BPF,
    "anon_inode:btf": BPF,
}
_BY_NAME = {
    **dict.fromkeys(("", "[heap]", "[stack]"), MEMORY),
    **dict.fromkeys(("[vdso]", "[vvar]", "[vvar_vclock]", "[vsyscall]", "[vectors]"), VDSO),
    "[uprobes]": UPROBES,
    "anon_inode:[eventfd]": EVENTFD,
    "anon_inode:[eventpoll]": EPOLL,
    "anon_inode:[signalfd]": SIGNALFD,
    "anon_inode:[timerfd]": TIMERFD,
    "anon_inode:inotify": INOTIFY,
    "anon_inode:[io_uring]": IO_URING,
    "anon_inode:[userfaultfd]": USERFAULTFD,
    "anon_inode:[perf_event]": PERF,
    "anon_inode:[fanotify]": FANOTIFY,
}
_BY_PROTOCOL = {
    **dict.fromkeys(("TCP", "MPTCP"), TCP),
    **dict.fromkeys(("UDP", "UDP-Lite", "UDPLITE"), UDP),
    **dict.fromkeys(("RAW", "PING", "PACKET"), RAW),
    **dict.fromkeys(("UNIX", "UNIX-STREAM"), UNIX),
    "NETLINK": NETLINK,
}
NSFS = 0x6E736673
_BY_FILE_SYSTEM = {  # linux/magic.h
    0x19800202: QUEUE,
    0x958458F6: HUGE,
    0x5345434D: UNKNOWN,  # memfd_secret(2)
    0x444D4142: UNKNOWN,  # dma-buf
    # proc, sysfs, cgroup, cgroup2
    **dict.fromkeys((0x9FA0, 0x62656572, 0x27E0EB, 0x63677270), KERNEL_FILE),
}
_BY_MODE = {stat.S_IFREG: FILE, stat.S_IFDIR: FOLDER, stat.S_IFLNK: LINK, stat.S_IFIFO: FIFO}
_BY_DEVICE = {  # Documentation/admin-guide/devices.txt
    # /dev/null, zero, full, random, urandom, kmsg
    **{os.makedev(1, minor): DEVICE for minor in (3, 5, 7, 8, 9, 11)},
    # /dev/tty, ptmx
    **{os.makedev(5, minor): TERMINAL for minor in (0, 2)},
}
_PTS_MAJOR = 136
PIDFD_NAMES = ("anon_inode:[pidfd]", "pidfd:[")


def classify(info: DescriptorInfo) -> DescriptorType:
    """Return the type of a descriptor or mapping, which says what a restore needs for it or why it is
    refused.
    """
    name = info.name
    if name.startswith("/anon_inode:"):  # as some kernels name it in maps
        name = name[1:]
    if name in _BY_NAME:
        return _BY_NAME[name]
    for prefix, row in _BY_PREFIX.items():
        if name.startswith(prefix):
            return row
    if name.startswith(PIDFD_NAMES):
        return OTHER_PIDFD if info.outside else PIDFD
    if name.startswith("/SYSV"):
        return HOST_SYSV if info.outside else SYSV
    if info.file_system == NSFS:
        return OTHER_NAMESPACE if info.outside else NAMESPACE
    if name.startswith("socket:["):
        return _BY_PROTOCOL.get(info.protocol.removesuffix("v6"), UNKNOWN)
    return _classify_path(info, name) if name.startswith("/") else UNKNOWN


def _classify_path(info: DescriptorInfo, name: str) -> DescriptorType:
    kind = stat.S_IFMT(info.mode)
    if kind == stat.S_IFCHR:
        return TERMINAL if os.major(info.device) == _PTS_MAJOR else _BY_DEVICE.get(info.device, OTHER_DEVICE)
    if kind == stat.S_IFBLK:
        return OTHER_DEVICE
    if kind == stat.S_IFREG and info.file_system in _BY_FILE_SYSTEM:
        return _BY_FILE_SYSTEM[info.file_system]
    row = _BY_MODE.get(kind, UNKNOWN) if kind else FILE  # FUSE and NFS may hide a file from root
    return DELETED if row in (FILE, FOLDER) and name.endswith(" (deleted)") else row

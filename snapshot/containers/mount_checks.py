"""Every check of a container's or job's mounts.

- When cw-snapshot runs on the host and takes or restores a job in a container, the container needs a root
  folder and a /proc of its own (:func:`container_mount_problem`). A new container also needs the old one's
  volumes (:func:`check_volumes`).
- For a job in no container, criu runs as root in the job's mount namespace, whose mounts decide what root
  executes. We enter that namespace only if nobody but root can change it, and if it has the same system
  programs and libraries as ours (:class:`MountNamespace`).

docs/internals/containers.md says how criu stays outside a container.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from cw_snapshot._system.libc import enter_mount_namespace
from cw_snapshot.snapshot.containers.namespaces import REQUIRED_PRIVILEGES, Namespace, UserNamespace
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.files.container.areas import innermost
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import Root, has_nodes_files
from cw_snapshot.snapshot.kernel.access.trusted_paths import resolve
from cw_snapshot.snapshot.kernel.mounts import Mount, parse_mounts
from cw_snapshot.snapshot.kernel.procfs import PROC
from cw_snapshot.snapshot.native import plugin_dir
from cw_snapshot.snapshot.runtimes import slurm_tasks
from cw_snapshot.snapshot.runtimes.container import Container
from cw_snapshot.snapshot.runtimes.injected_files import is_runtime_mount

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeContainerJson, TreeMetadata

UNUSED_VOLUME_CODE = "volume-unused"
_NS_GET_USERNS = 0xB701
"""The ioctl that opens the user namespace which owns a namespace (ioctl_nsfs(2))."""
_SYSTEM = (
    *(f"{top}/{name}" for top in ("", "/usr", "/usr/local") for name in ("bin", "sbin", "lib", "lib64")),
    *(f"/etc/{name}" for name in ("ld.so.cache", "ld.so.preload", "nsswitch.conf", "alternatives", "criu")),
)
"""The paths of the system's programs and libraries, and of the files that say which of them are loaded. A
job's mount namespace must not replace them, since criu runs there as root.
"""


def container_mount_problem(pid: int, description: str) -> tuple[str, str] | None:
    """Return why a container's mounts keep cw-snapshot, running outside that container, from taking or
    restoring a job in it, and the fix; None if they don't.

    :param description: the words for the container in the message that says it shares the node's root folder.
    """
    # Once restored, such a container would pass for a job on the host, whose mounts we trust as root's.
    if _has_nodes_root(pid) and not slurm_tasks.of_pid(pid):
        return f"{description}, on the node's root folder", "give the container a root folder of its own"
    if not MountNamespace(pid).is_root_of(pid):
        return (
            "the container's root folder is a chroot",
            "use a runtime that calls pivot_root, and no chroot inside",
        )
    if not _has_proc(pid):
        return (
            "the container has no /proc of its pid namespace",
            "mount a /proc in the container (bubblewrap: --proc /proc)",
        )
    return None


def has_container_root(init: int, root: Root) -> bool:
    """Return whether the cw-init that has entered a container for a restore has the root folder that we
    checked earlier.

    The owner of a rootless container could have changed its mounts between our check and the moment when
    cw-init copied the mount namespace.
    """
    is_allowed = has_nodes_files(root) or not _has_nodes_root(init)
    return is_allowed and (PROC / str(init) / "root").samefile(root)


def _has_nodes_root(pid: int) -> bool:
    """Return whether a process has our root folder, or that of pid 1."""
    process_root = (PROC / str(pid) / "root").stat()
    with suppress(PermissionError):
        return any(os.path.samestat(process_root, root.stat()) for root in (Path("/"), PROC / "1/root"))
    return False


def _has_proc(pid: int) -> bool:
    """Return whether the /proc that a process sees is that of its own pid namespace. The code that criu
    injects into the process reads /proc/self there (criu/pie/parasite.c, get_proc_fd).
    """
    with suppress(OSError):
        inside = PROC / f"{pid}/root/proc/{procfs.ns_pid(pid)}/ns/mnt"
        return inside.samefile(PROC / f"{pid}/ns/mnt")
    return False


def paths_in_use(metadata: TreeMetadata) -> list[str]:
    """Return the files, folders, FIFOs and sockets that a tree has open, mapped or bound, or works in."""
    paths = (record["path"] for record in (*metadata["files"], *metadata.get("places", ())))
    return sorted({*paths, *metadata["directories"]})


def check_volumes(
    recorded: TreeContainerJson, held: Collection[str], now: Container, root: Root
) -> Iterator[Finding]:
    """Yield a finding for each volume of the job's old container that the new one lacks: a refusal if the job
    uses a path in it, else a warning.

    :param recorded: what the snapshot records about the old container. Older snapshots list some mounts that
        the container runtime adds by itself as volumes; those are skipped.
    :param held: the paths that the job uses, from :func:`paths_in_use`.
    :param now, root: the new container, and its root folder.
    """
    mounted = {_resolve_mount_point(volume.destination, root) for volume in now.volumes}
    volumes = {_resolve_mount_point(volume["destination"], root): volume for volume in recorded["volumes"]}
    used = {innermost(path, volumes): path for path in held}
    for point, volume in volumes.items():
        if point in mounted or is_runtime_mount(volume["destination"]):
            continue
        evidence = f"{volume['source']} at {volume['destination']}"
        if point in used:
            what = "the container lacks a volume of the job"
            evidence = f"{evidence}, for {used[point]}"
            fix = "start a container that has this volume, or a copy of it, at the same place"
            yield Finding("volume", Severity.REFUSAL, what, evidence, fix)
        else:
            what = (
                "the container lacks a volume of the old container; the job has nothing open in that volume"
            )
            fix = "if the job uses that volume later, restore the job into a container that has the volume"
            yield Finding(UNUSED_VOLUME_CODE, Severity.WARNING, what, evidence, fix)


def _resolve_mount_point(destination: str, root: Root) -> str:
    """Return a volume's mount point with symbolic links resolved inside the container, so that it can be
    compared with the paths of the job's open files. Runtimes follow links in the container image, such as
    /var/run, when they mount a volume.
    """
    path = PurePosixPath(destination)
    # Resolve the longest part of the path that exists.
    for prefix in (path, *path.parents):
        with suppress(OSError):
            return str(resolve(str(prefix), root) / path.relative_to(prefix))
    return destination


def why_untrusted(pid: int) -> str | None:
    """Return why criu must not run as root in the namespaces of a job that runs in no container; None if it
    may.
    """
    try:
        users = UserNamespace(pid)
        mounts = MountNamespace(pid)
        return users.why_untrusted() or mounts.why_untrusted()
    except PermissionError:
        return (
            "cw-snapshot may not read the process's mount namespace (no CAP_SYS_PTRACE, or a security "
            "module forbids it)"
        )


def untrusted_namespace_finding(pid: int, why: str) -> Finding:
    """Return the refusal of a job in whose namespaces it would be unsafe to run criu as root."""
    return Finding(
        "container",
        Severity.REFUSAL,
        "the job runs in a container or sandbox that can't be taken from outside, even with --force",
        f"pid {pid}: {why}",
        "start the job with `cw-snapshot run` inside the container and take it there; that needs "
        f"{REQUIRED_PRIVILEGES}",
    )


def check_own_mounts(pid: int) -> Iterator[Finding]:
    """Yield a refusal if a job that runs in no container has a mount namespace of its own, shared neither
    with this process nor with the job's parent. A restore would lose its mounts.
    """
    parent = procfs.read_stat(pid).ppid
    others = {procfs.namespace(os.getpid(), "mnt")}
    with suppress(procfs.ProcessGoneError, PermissionError):  # a parent that we can't read is ignored
        others.add(procfs.namespace(parent, "mnt"))
    if procfs.namespace(pid, "mnt") not in others:
        yield Finding(
            "own-mounts",
            Severity.REFUSAL,
            "the job's root process has a mount namespace of its own, whose mounts would be lost",
            f"pid {pid} ({procfs.read_stat(pid).comm})",
            "start the job with `cw-snapshot run`, without `unshare --mount` or a container around it, or "
            "run cw-snapshot inside of the container",
        )


class MountNamespace(Namespace):
    """A job's mount namespace, held open so that we can check it before criu runs there as root. Its mounts
    decide which programs and libraries criu would load.
    """

    def __init__(self, pid: int) -> None:
        super().__init__(pid, "mnt")

    def why_untrusted(self) -> str | None:
        """Return why root must not run programs in this mount namespace; None if it may. What can't be
        checked is untrusted.
        """
        if self.is_ours:
            return None
        try:
            with ExitStack() as opened:
                return self._difference(opened)
        except OSError as error:
            return (
                "the process's mount namespace can't be examined (needs CAP_SYS_ADMIN, CAP_SYS_CHROOT): "
                f"{error}"
            )

    def is_root_of(self, pid: int) -> bool:
        """Return whether a process has the namespace's root folder, and so is in no chroot."""
        with ExitStack() as opened, ThreadPoolExecutor(1) as thread:
            root, _ = thread.submit(self._open_inside, opened).result()
            return os.path.samestat(os.fstat(root), (PROC / str(pid) / "root").stat())

    def _difference(self, opened: ExitStack) -> str | None:
        owner = _close_later(opened, fcntl.ioctl(self._fd, _NS_GET_USERNS))
        # Whoever is root in the owning user namespace could change the mounts after our check.
        if os.fstat(owner).st_ino != procfs.namespace(os.getpid(), "user"):
            return "the process's mounts belong to another user namespace"
        with ThreadPoolExecutor(1) as thread:
            root, mountinfo = thread.submit(self._open_inside, opened).result()
        with os.fdopen(mountinfo, "rb", closefd=False) as file:
            mounts = parse_mounts(file.read())
        for path in _paths_to_compare(mounts):
            if _identity(f".{path}", root) != _identity(path, None):
                return (
                    "the process has another root folder"
                    if path == "/"
                    else f"the process sees another {path} than cw-snapshot does"
                )
        return None

    def _open_inside(self, opened: ExitStack) -> tuple[int, int]:
        """Enter the mount namespace, and return descriptors of its root folder and its mountinfo. Reading
        them from /proc/PID would not do: for a process in a chroot, that shows only the part inside the
        chroot.

        The calling thread stays in the namespace (setns(2)), so it must import no Python module, and must end
        afterwards.
        """
        thread = _close_later(opened, os.open(PROC / "thread-self", os.O_PATH))
        enter_mount_namespace(self._fd)
        root = _close_later(opened, os.open("/", os.O_PATH))
        return root, _close_later(opened, os.open("mountinfo", os.O_RDONLY, dir_fd=thread))


def _close_later(opened: ExitStack, fd: int) -> int:
    opened.callback(os.close, fd)
    return fd


def _paths_to_compare(mounts: Iterable[Mount]) -> list[str]:
    """Return the paths that must be the same in a job's mount namespace as in ours: what criu may execute or
    load, the folders that lead there, and the mounts within. Parents come first.
    """
    criu = find_criu()
    places = {criu.binary, plugin_dir(), *map(Path, _SYSTEM)}
    if criu.loader:
        places.add(criu.loader.parent)
    places = {name for place in places for name in (place.absolute(), place.resolve())}
    prefixes = tuple(f"{place}/" for place in places)
    paths = {str(path) for place in places for path in (place, *place.parents)}
    return sorted(paths | {mount.point for mount in mounts if mount.point.startswith(prefixes)})


def _identity(path: str, root: int | None) -> tuple[int, int] | None:
    try:
        status = os.lstat(path, dir_fd=root)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino

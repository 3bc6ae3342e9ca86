"""Where a tree is restored: on the host, or in a new container that cw-init and criu have to enter.

A new container runs a *placeholder*: a process that only waits, such as cw-standby or `sleep infinity`. The
parameter `into` names it. The restored job gets its namespaces, cgroups and standard streams, and no more
than its rights. criu works there as root, so many steps guard against what the container could do meanwhile.

`folder` is always that of criu's images. docs/internals/containers.md has the steps and their reasons.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cw_snapshot._system.libc import pidfd_getfd
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.containers import confinement, host_names, mount_checks, preflight_checks
from cw_snapshot.snapshot.containers import stdio as container_stdio
from cw_snapshot.snapshot.containers.namespaces import Namespace, root_of
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.criu.session import CriuSession
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.findings import Finding, refusal
from cw_snapshot.snapshot.images.edits import skeleton
from cw_snapshot.snapshot.images.metadata import privileges
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.access import lsm, rights, symlink_ban
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.network.netns import addresses, network_at
from cw_snapshot.snapshot.preflight.machine import label_findings
from cw_snapshot.snapshot.process import launch
from cw_snapshot.snapshot.process.attributes import inherited
from cw_snapshot.snapshot.process.launch import LaunchedTree
from cw_snapshot.snapshot.runtimes import lookup, slurm_tasks

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import MetadataParts, TreeContainerJson, TreeMetadata

_JOINED_NAMESPACES = ("ipc", "uts", "net", "cgroup", "pid")


class PlaceholderUnusableError(CwError):
    """The job can't be restored into the container of pid {pid}: {why}. No process of the job runs.

    Fix: start a new container whose command only waits (`sleep infinity`), and restore into the new
    container.
    """

    code = "placeholder-unusable"
    exit_code = ExitCode.REFUSED


def _check_target_kind(metadata: TreeMetadata, into: Placeholder | None) -> list[Finding]:
    """Return a refusal if a container's job would be restored on the host, or the host's job in a
    container.
    """
    recorded = metadata.get("container")
    if recorded and into is None:
        what = (
            "the job ran in a container; here the job would see the node's files, "
            "and run without the container's limits"
        )
        fix = "start a container of the same image that only waits, then `restore SNAP --into CONTAINER`"
        return [
            refusal(
                "container",
                what,
                f"{recorded['runtime']} {recorded['name']} {recorded['image']}".strip(),
                fix,
            )
        ]
    if into is not None and not recorded:
        what = (
            "`--into` needs a snapshot of a container that was taken from the host, "
            "and this snapshot is not of that kind"
        )
        return [refusal("container", what, f"pid {into.pid}", "restore the snapshot without `--into`")]
    return []


class RestoreTarget:
    """The place that a tree is restored into. This base class is the host; a subclass is a container. A
    restore calls the methods in the order they are defined.

    :param refusals: why the tree can't be restored here.
    """

    root: Root = ROOT
    stages = True
    """Whether the job's pages may be loaded into criu's own memory before it is asked to restore, so that the
    restored tasks inherit them.
    """
    logs = True
    """Whether the restored job's output goes to the log file that cw-init writes, and not to a container's
    streams.
    """

    def __init__(self, refusals: Sequence[Finding] = ()) -> None:
        self._refusals = refusals

    def findings(self) -> list[Finding]:
        """Return the refusals and warnings about restoring the job on this host or into this container."""
        return list(self._refusals)

    def network(self) -> AbstractContextManager[None]:
        """Return a context manager that puts the calling thread into the network namespace that the restored
        job gets. It works even after the target container has exited, and does nothing on the host.
        """
        return nullcontext()

    def plan_needs_trust(
        self, metadata: TreeMetadata, created_files: list[FileRecord], owner: int
    ) -> list[str]:
        """Return a line of evidence for each privilege in the tree's metadata that a restore grants only with
        `--trust`.
        """
        return privileges.needed_by_plan(metadata, created_files, owner)

    def images_need_trust(self, folder: Path, owner: int) -> list[str]:
        """Return a line of evidence for each privilege in criu's images, such as another uid or a capability,
        that a restore grants only with `--trust`.
        """
        return privileges.needed_by_images(folder, owner)

    def confine(self, folder: Path, limit: timedelta) -> list[Finding]:
        """Edit criu's images so that the job gets no more rights than this host or container allows. Return a
        refusal for each id or capability that the job needs and can't get here. Those are read from the
        images, since the snapshot's metadata could understate them.
        """
        return list(self._refusals)

    def add_host_names(self, metadata: TreeMetadata) -> list[str]:
        """Let the names of the job's earlier pods resolve here, and return notes for the user."""
        return []

    def adapt_images(self, folder: Path, stdio: Mapping[str, str]) -> dict[str, int]:
        """Edit criu's images so that the job gets the standard streams of its new cw-init. Return a map for
        criu's option `inherit_fd`: from the name of each replaced pipe or file in the images to the stream
        (0, 1 or 2) that replaces it.
        """
        return skeleton.pipes_to_log(folder, stdio)

    def start_restorer(
        self, criu: Criu, folder: Path, **options: Any
    ) -> tuple[LaunchedTree, CriuSession, int]:
        """Start the tree's new cw-init and the criu that will restore it, on this host or in this container.
        Arguments and result are those of :func:`launch.start_restorer`.
        """
        return launch.start_restorer(criu, folder, **options)

    def after_request(self, session: CriuSession, launched: LaunchedTree, limit: timedelta) -> None:
        """Do what this target needs after criu has got the restore request and before it creates the first
        process. A container moves criu into its cgroups; the host needs nothing.
        """

    def after_rebuild(self, init: int, root: int) -> None:
        """Do what this target needs once criu has rebuilt the tree and opened all its files (`post-restore`).
        A container allows symbolic links again; the host needs nothing.
        """


class ContainerTarget(RestoreTarget):
    """A new container as the target of a restore: the job gets the namespaces and rights of the process that
    waits in it (the placeholder).

    Every method raises :class:`PlaceholderUnusableError` if the placeholder has exited.

    :param recorded: what the snapshot's metadata records about the job's old container.
    :param held: the paths that the job has open, mapped or bound.
    """

    stages = False  # the pages would be charged to our cgroup
    logs = False

    def __init__(self, into: Placeholder, recorded: TreeContainerJson, held: Sequence[str] = ()) -> None:
        super().__init__()
        self._into = into
        self._recorded = recorded
        self._was_privileged = recorded.get("privileged")
        self._paths_in_use = held
        with self._step("inspecting it"):
            self._namespaces = {kind: Namespace(into.pid, kind) for kind in ("mnt", *_JOINED_NAMESPACES)}
            if not Namespace(into.pid, "user").is_ours:
                # We can't nest a pid namespace in one that a user's namespace owns
                # (kernel/pid_namespace.c, create_pid_namespace). cw-init still ends with the placeholder.
                self._namespaces["pid"] = Namespace(os.getpid(), "pid")
            self._rights = rights.of_process(into.pid)
            self._label = lsm.label_of(into.pid)
            self._inherits_label = lsm.must_inherit(self._label)
            container = lookup.of_pid(into.pid)
            if container is None:
                raise PlaceholderUnusableError(pid=into.pid, why="that process is in no container")
            self.container = container
            self.placeholder = into
            self.root = root_of(into.pid, container)
            self._has_guests = slurm_tasks.job_of_script(into.pid) is not None
            """Whether Slurm's tasks will join the tree's pid namespace (native/slurm/script_namespace.h)."""

    @contextmanager
    def _step(self, what: str) -> Iterator[None]:
        """Wrap one step of a restore into a container. Afterwards, check that the container's waiting
        process, which the step has addressed by pid, is still alive and its pid has not been reused. `what`
        names the step in errors.
        """
        pid = self._into.pid
        try:
            try:
                yield
            finally:
                if procfs.read_stat(pid).starttime != self._into.starttime or procfs.has_ended(pid):
                    raise procfs.ProcessGoneError(pid=pid)
        except procfs.ProcessGoneError as error:
            raise PlaceholderUnusableError(pid=pid, why="it has ended") from error
        except OSError as error:
            raise PlaceholderUnusableError(pid=pid, why=f"{what} failed: {error}") from error

    def network(self) -> AbstractContextManager[None]:
        return network_at(self._namespaces["net"].path)

    def findings(self) -> list[Finding]:
        with self._step("inspecting it"), self._descriptors():
            findings = preflight_checks.hard_refusals(self._into.pid)
            findings += label_findings.of_container(self._into.pid)
        findings += confinement.check_own_capabilities(
            self._recorded["needs"], rights.of_process(os.getpid())
        )
        return [
            *findings,
            *self._differences(),
            *confinement.check_privileged(
                was_privileged=self._was_privileged, is_privileged=self.container.privileged
            ),
            *confinement.check_container_rights(self._recorded["needs"], self._rights),
        ]

    def _differences(self) -> Iterator[Finding]:
        recorded = self._recorded
        current = self.container.to_json()
        both_digests_known = recorded["image_digest"] and current["image_digest"]
        if both_digests_known and recorded["image_digest"] != current["image_digest"]:
            evidence = " -> ".join(
                f"{container['image']} ({container['image_digest']})" for container in (recorded, current)
            )
            yield refusal(
                "image",
                "the container has another image than at the take",
                evidence,
                "start the container from the image digest that the snapshot names",
            )
        yield from mount_checks.check_volumes(recorded, self._paths_in_use, self.container, self.root)

    def plan_needs_trust(
        self, metadata: MetadataParts, created_files: list[FileRecord], owner: int
    ) -> list[str]:
        with self._step("inspecting it"):
            can_trace = any(map(preflight_checks.can_trace_us, {self._into.pid, self.container.init}))
        lines = confinement.needed_by_container(
            was_privileged=self._was_privileged, is_privileged=self.container.privileged, can_trace=can_trace
        )
        return lines + privileges.needed_by_files(created_files, self._rights.uid)

    def images_need_trust(self, folder: Path, owner: int) -> list[str]:
        # With root as the owner, only the files are checked. confine() limits the processes' rights instead.
        root_uid = 0
        return privileges.needed_by_images(folder, root_uid)

    def confine(self, folder: Path, limit: timedelta) -> list[Finding]:
        with self._step("reading its seccomp filters"):
            filters = rights.seccomp_filters(self._into.pid, limit)
        confinement.tighten(folder, self._rights, filters, None if self._inherits_label else self._label)
        return confinement.check_container_rights(confinement.required_rights(folder), self._rights)

    def add_host_names(self, metadata: TreeMetadata) -> list[str]:
        recorded = metadata["container"]
        # Release c2abaf65 has recorded only the pod's name, which is a plain Job's host name.
        earlier = recorded.get("host_names", [recorded["pod"]] if recorded.get("own_network") else [])
        if not (earlier and self.container.pod):
            return []
        assert isinstance(self.root, ContainerRoot)
        with self.network():
            interfaces = addresses()
        try:
            host_names.add_names(self.root, self._namespaces["mnt"].fileno(), interfaces, earlier)
        except OSError as error:  # most jobs never look their name up again
            return [f"the job's earlier host name {earlier[0]} may not resolve in this pod: {error}"]
        return []

    def adapt_images(self, folder: Path, stdio: Mapping[str, str]) -> dict[str, int]:
        root_task = images.tasks(folder)[0]
        if root_task.ns_pid == 1:
            # A root with pid 1 needs a new pid namespace. criu creates each namespace whose id differs
            # between the root and the criu that dumped it (criu/pstree.c, prepare_pstree_kobj_ids). The
            # inventory has that criu's ids, so give it a pid namespace id that differs from all others.
            (inventory,) = images.load(folder / "inventory.img", "inventory", "inventory_entry")
            inventory.root_ids.pid_ns_id = 1 + max(number for _, number in inventory.root_ids.ListFields())
            images.store(folder / "inventory.img", [inventory])
        has_terminal = bool(container_stdio.pod_terminal(self.container))
        return container_stdio.reconnect(folder, self._recorded["stdio"], has_terminal=has_terminal)

    @contextmanager
    def _descriptors(self) -> Iterator[dict[str, list[int]]]:
        """Yield the descriptors that cw-init needs to enter the container, by the cw-init option that takes
        each.
        """
        with ExitStack() as opened:

            def close_on_exit(fd: int) -> int:
                opened.callback(os.close, fd)
                return fd

            with self._step("fetching its descriptors"):
                pidfd = close_on_exit(os.pidfd_open(self._into.pid))
                descriptors = {
                    "placeholder": [pidfd],
                    "mounts": [self._namespaces["mnt"].fileno()],
                    "join": [self._namespaces[kind].fileno() for kind in _JOINED_NAMESPACES],
                    "stdio": [close_on_exit(_copy_descriptor(pidfd, fd)) for fd in range(3)],
                }
                # The tether is a socket by which the placeholder stays connected to cw-init.
                has_tether = self._into.tether >= 0
                if has_tether:
                    tether = close_on_exit(_copy_descriptor(pidfd, self._into.tether))
                    descriptors["tether"] = [tether]
                    if not _is_tether(tether):
                        why = (
                            f"that process's fd {self._into.tether} is not one end of a "
                            "SOCK_SEQPACKET socket pair"
                        )
                        raise PlaceholderUnusableError(pid=self._into.pid, why=why)
            yield descriptors

    def start_restorer(
        self, criu: Criu, folder: Path, **options: Any
    ) -> tuple[LaunchedTree, CriuSession, int]:
        with self._step("inspecting it"):
            options |= {"owner": self._rights.uid, "inherited": inherited.of_process(self._into.pid)}
        with self._descriptors() as descriptors:
            launched, session, images_fd = launch.start_restorer(
                criu, folder, **options, container=descriptors, has_guests=self._has_guests
            )
        try:
            # criu opens and creates files as root, by names that the container can change.
            with self._step("banning symbolic links"):
                symlink_ban.apply(launched.init, ban=True)
                if not mount_checks.has_container_root(launched.init, self.root):
                    raise PlaceholderUnusableError(
                        pid=self._into.pid, why="the container's root folder has changed"
                    )
        except BaseException:
            session.close()  # criu exits, and cw-init with it
            raise
        return launched, session, images_fd

    def after_request(self, session: CriuSession, launched: LaunchedTree, limit: timedelta) -> None:
        """Check that criu has entered the container, and move criu and cw-init into the container's cgroups.

        They join the cgroups only now, after criu has probed the kernel's features. The cgroups' device rules
        would make probes fail, and criu caches the results for the whole node.
        """
        session.run_until("pre-restore", limit)
        with self._step("joining its cgroups"):
            criu_pid = launch.host_pid(launched.init, launched.command)
            if procfs.namespace(criu_pid, "mnt") != procfs.namespace(launched.init, "mnt"):
                raise PlaceholderUnusableError(
                    pid=self._into.pid, why="criu has not entered the container's mount namespace"
                )
            if self._inherits_label and lsm.label_of(criu_pid) != self._label:
                raise PlaceholderUnusableError(
                    pid=self._into.pid, why="criu has another security label than the container"
                )
            # Slurm kills all in a script's cgroup when that ends, but gives its steps time. They would die
            # with cw-init.
            cgroups.join(self._into.pid, (criu_pid,) if self._has_guests else (launched.init, criu_pid))
        session.answer(True)

    def after_rebuild(self, init: int, root: int) -> None:
        with self._step("allowing symbolic links"):
            for pid in (init, root):
                symlink_ban.apply(pid, ban=False)


def restore_target(metadata: TreeMetadata, into: Placeholder | None) -> RestoreTarget:
    """Return where a tree is to be restored: in the container in which the process `into` (the placeholder)
    waits, or on the host.

    :raises PlaceholderUnusableError: the placeholder has exited, or is in no container.
    """
    if into is not None and "container" in metadata:
        return ContainerTarget(into, metadata["container"], mount_checks.paths_in_use(metadata))
    return RestoreTarget(_check_target_kind(metadata, into))


def _copy_descriptor(pidfd: int, fd: int) -> int:
    """Return a copy of a process's descriptor (pidfd_getfd(2)); /dev/null for one that is closed."""
    try:
        return pidfd_getfd(pidfd, fd)
    except OSError as error:
        if error.errno != errno.EBADF:
            raise
    return os.open(os.devnull, os.O_RDWR)


def _is_tether(fd: int) -> bool:
    """Return whether `fd`, which a container offers as its connection to the restored job's cw-init, is one
    end of an unnamed SOCK_SEQPACKET pair. Through a named socket, the messages that cw-init sends as root
    could reach a server of the container's choice.
    """
    try:
        end = socket.socket(fileno=fd)
        try:
            if (end.family, end.type) != (socket.AF_UNIX, socket.SOCK_SEQPACKET):
                return False
            has_name = end.getsockname() or end.getpeername()
            return not has_name
        finally:
            end.detach()
    except OSError:
        return False

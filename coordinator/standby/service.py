"""Sets up the host folder that containers mount, which holds cw-standby, our libraries for GPU jobs, the
same-step hook, and the socket on which the agent serves standbys.
"""

from __future__ import annotations

import filecmp
import os
import shutil
from pathlib import Path

from cw_snapshot.coordinator.config.open_repository import repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.agent_cache import AgentCache
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node import local_socket
from cw_snapshot.coordinator.node.forked_handlers import ForkedHandlers
from cw_snapshot.coordinator.node.launch_plan import MountedFiles
from cw_snapshot.coordinator.node.quotas.connections import SocketLimits
from cw_snapshot.coordinator.node.quotas.slots import SlotLimit
from cw_snapshot.coordinator.node.same_step.injection import publish_hook
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs.standbys import builds_registry
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot import wall_clock
from cw_snapshot.snapshot.files.library_builds import BUILDS, LibraryBuilds, build_name
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.native import native_dir
from cw_snapshot.storage.backends.urls import backend_modules

NODE = "CW_SNAPSHOT_AGENT_NODE"
"""The environment variable that passes the node's name from the agent to the process that serves a standby's
request.
"""
CONTAINER = SlotLimit("connections of a container", 8)
_KINDS = {"begin": "starting containers", "notice": "notices", "ended": "ending containers"}
LIMITS = SocketLimits(
    {kind: SlotLimit(f"{name} of an owner", 128, 256) for kind, name in _KINDS.items()},
    lambda error: [f"note {error}".encode()],  # without `refused`, a standby asks again
    container=CONTAINER,
)
_MODULES = (
    "node.phases.nccl_take",
    "node.phases.restore",
    "operations.local_executor",
    "standby.on_begin",
    "standby.on_ended",
    "standby.on_notice",
)
_CLUSTER_MODULES = (
    "cluster.caches.replication",
    "cluster.caches.saves",
    "diagnostics.cluster_checks",
    "operations.cluster_executor",
    "operations.local_caches",
    "schedulers.kubernetes.dead_nodes",
    "standby.unchanged.on_adopt",
    "standby.unchanged.on_fault",
    "standby.waiting.spare",
    "standby.waiting.stay",
)


def serve_standbys(folder: Path, settings: Settings, node: str | None) -> None:
    """Install cw-standby and our libraries for GPU jobs in the folder that containers mount, and serve
    standbys' requests on a socket there until this process exits.

    :raises CwError: the settings name no repository, or the folder can't be used.
    """
    repository_url(settings)  # raises if there is none
    AgentCache.publish(settings, node)
    environment = {**os.environ, **settings.to_environment(), NODE: node or ""}
    attendants = ForkedHandlers(f"{__package__}.attendant", environment, attendants_modules(settings))
    local_socket.serve(folder / "standby.sock", attendants, LIMITS)
    install_standby(folder)
    publish_hook(folder)
    LibraryBuilds.publish(make_private_dir(builds_registry(settings.state_dir)), folder, native_dir())


def attendants_modules(settings: Settings) -> list[str]:
    """Return the modules that are imported once for all attendants."""
    names = (*_MODULES, *(_CLUSTER_MODULES if settings.cluster else ()))
    return [*(f"cw_snapshot.coordinator.{name}" for name in names), *backend_modules(settings.repository)]


def watch_waiting_pods(settings: Settings) -> None:
    """End the waits of wrapped pods for a rescue that will not come, until this process exits."""
    if settings.cluster is None:
        return
    # Attendants import this file, and gRPC is slow to import.
    from cw_snapshot.coordinator.recovery.needless_waits import WaitWatcher

    # Kubernetes replaces a pod whose tree has ended, or ends the others.
    waits = WaitWatcher(settings, RUN_LABEL, lambda _, facts: not facts.all_run)
    runtime.start_thread(waits.run, name="waits")


def mounted_files(pid: int, folder: Path, settings: Settings) -> MountedFiles:
    """Return where the container of this standby sees our files, given where it has mounted our folder."""
    return MountedFiles(
        folder,
        lambda: libraries_for(pid, folder, settings),
        lambda: single_library_for(wall_clock.LIBRARY, pid, folder, settings),
    )


def libraries_for(pid: int, folder: Path, settings: Settings) -> Path:
    """Return the path, inside the container, of the current version of our libraries for GPU jobs, and keep
    that version from being deleted while this standby runs.

    :param folder: where the container has mounted the agent's folder with cw-standby and those libraries.
    """
    builds = LibraryBuilds.mounted_at(builds_registry(settings.state_dir), folder, ContainerRoot(pid))
    # None: the container has mounted single files.
    return folder / BUILDS / builds.claim_current(pid) if builds else folder


def single_library_for(name: str, pid: int, folder: Path, settings: Settings) -> Path:
    """As :func:`libraries_for`, for the library of `--hide-gap` or that for sshd's sessions.

    It is a build of its own, since a job may need it without the GPU libraries, or those without it.

    :raises UsageError: the container has not mounted the agent's folder.
    """
    builds = LibraryBuilds.mounted_at(builds_registry(settings.state_dir), folder, ContainerRoot(pid))
    if builds is None:
        raise UsageError(what=f"--hide-gap needs the agent's whole folder at {folder}, not single files")
    files = {name: (native_dir() / name).read_bytes()}
    build = build_name(files)
    builds.claim(build, pid, "the agent", files)
    return folder / BUILDS / build / name


def install_standby(folder: Path) -> None:
    """Copy cw-standby into a folder, unless it is there already. The copy is renamed into place, since
    running standbys have mapped the old file into memory.
    """
    source = native_dir() / "cw-standby"
    target = folder / source.name
    if target.is_file() and filecmp.cmp(source, target, shallow=False):
        return
    temporary = target.with_name(f".{target.name}.new")
    shutil.copy2(source, temporary)
    temporary.chmod(0o755)
    temporary.replace(target)

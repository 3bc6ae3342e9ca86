"""What else is not real for wrapped pods, on top of `containers/replacements.py` and `twins/`."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.driver import service as driver
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.snapshot.kernel.procfs import OpenDescriptor
from cw_snapshot.snapshot.runtimes.container import Container
from tests.support.simulation import kernel
from tests.support.simulation.containers.replacements import replace_containers
from tests.support.simulation.containers.sockets import PacketListener
from tests.support.simulation.containers.standby import container_with, containers
from tests.support.simulation.job import job
from tests.support.simulation.pods import api_server
from tests.support.simulation.pods.standby import drivers
from tests.support.simulation.replacements import _nothing, _product, _rebind, _returning
from tests.support.simulation.store import store

AGENTS_NAMESPACE = "cw-snapshot"
API = KubernetesApi(api_server.api_server.machine.address, 443)
_SLOWER_POLLS = {
    "coordinator.node.agent:_WATCH_INTERVAL": timedelta(seconds=3),
    "coordinator.policy.election:_INTERVAL": 6.0,
    "coordinator.policy.healing.healer:_POLL_INTERVAL": timedelta(seconds=30),
    "coordinator.policy.healing.pods:_SWEEP_INTERVAL": timedelta(seconds=60),
    "coordinator.policy.fleet.repeating:asyncio": SimpleNamespace(sleep=lambda rest: asyncio.sleep(rest + 3)),
}
"""Each node has a runner, whose idle polls would take half of a seed's time."""


def _describe(pid: int) -> Container | None:
    kernel.read_stat(pid)
    standby = container_with(job.trees[pid]) if pid in job.trees else containers.get(pid)
    if standby is None:
        return None
    init = standby.process.pid
    pod = standby.pod.document["metadata"]
    return Container("containerd", str(init), "train", init, "train", "digest", pod["name"], pod["namespace"])


def _descriptors(pid: int) -> list[OpenDescriptor]:
    kernel.read_stat(pid)
    names = containers[pid].memfds if pid in containers else []
    return [OpenDescriptor(number, f"/memfd:{name}") for number, name in enumerate(names, 3)]


def _stand_ins() -> dict[str, object]:
    return {
        # The driver's socket.
        "coordinator.node.local_socket:listen": partial(PacketListener, drivers),
        "coordinator.node.quotas.connections:caller_of": lambda pid, _: f"container {pid}",
        # The container runtime, and /proc.
        "snapshot.runtimes.lookup:of_pid": _describe,
        "snapshot.runtimes.lookup:bundle_of_pid": _describe,
        "snapshot.kernel.procfs:descriptors": _descriptors,
        "snapshot.runtimes.slurm_tasks:step_of": _returning(None),
        "snapshot.files.temporary.locations:environment_of": lambda _: {},
        # The store's documents are real ConfigMaps. Its holds start threads without `runtime`.
        "coordinator.records.store.kubernetes.holds:KubernetesHolds": _returning(store),
    }


def replace_kubernetes(proc: Path) -> None:
    """Call this before the first process starts.

    :param proc: the folder that stands in for the standbys' /proc.
    """
    replace_containers(proc)
    _rebind({_product(path): stand_in for path, stand_in in _stand_ins().items()})
    for path, value in _SLOWER_POLLS.items():
        module, _, name = path.partition(":")
        assert _product(path)
        setattr(_product(module), name, value)
    # As for a job with GPUs. `PodStandby` has no migrations.
    _product("coordinator.kubernetes.runner.mover:PodMover").migrates_live = _returning(False)
    KubernetesApi._request = api_server.request
    runtime.shared_store = _returning(KubernetesStore(API, f"{AGENTS_NAMESPACE}-store"))
    # No pod mounts the driver's folder, so nothing is installed there.
    driver._install_wrappers = _nothing
    driver.native_dir = Path
    driver.LibraryBuilds = SimpleNamespace(publish=_nothing)
    driver.publish_hook = _nothing
    driver._was_changed = _returning(False)  # a simulated container has no files
    driver._has_gpu_devices = _returning(False)  # or it would look at a real process with that pid
    driver.ContainerRoot = _nothing
    driver.sessions.may_run_sshd = _returning(False)

"""All that is not real on a hollow node of a plain job."""

from __future__ import annotations

import importlib
import json
import os
import socket
import threading
import time
from contextlib import AbstractContextManager, nullcontext
from functools import cache, lru_cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.hollow.nodes import leases, migrations, pids, takes, trees
from benchmarks.hollow.nodes.node import this_node, timeline
from benchmarks.hollow.nodes.patching import multiply, no_findings, nothing, product, rebind, returning
from benchmarks.hollow.scenario import RANKS
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node import topics, worker
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.node_requests import AddressTables
from cw_snapshot.coordinator.records.operations.recording import Operation
from cw_snapshot.snapshot.files.changes.rule import no_changes
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.preflight.prediction.predict import Calibration
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.errors import StoreUnreachableError

_TIMES = (
    "coordinator.protocol.acceptor:_POLL_SECONDS",
    "coordinator.node.agent:_WATCH_INTERVAL",
    "coordinator.node.server:HANDSHAKE",
    "coordinator.dataplane.cache.peers:HANDSHAKE",
    "coordinator.dataplane.cache.peers:_HANDSHAKE",
    "coordinator.dataplane.cache.peers:_STALLED",
    "coordinator.dataplane.cache.write_backend:_POLL_SECONDS",
    "coordinator.protocol.deadlines:CLAIMS_DIAL",
    "coordinator.protocol.deadlines:CLAIMS_ANSWER",
    "coordinator.protocol.deadlines:OUTCOME_RETRY",
    "coordinator.dataplane.dedup.server:HANDSHAKE",
)
"""The nodes' own limits and intervals, which the scenario's patience multiplies."""


def import_ahead() -> None:
    """Import what agents and workers import late, so that the forked processes share it."""
    for name in (*worker._PARTICIPANT_MODULES, "cw_snapshot.coordinator.node.cache_service"):
        importlib.import_module(name)
    for route in topics.ROUTES.values():
        route.load()


class _WorkerThreads:
    """Stands in for `WorkerLauncher`: the real worker runs in a thread of its agent."""

    __init__ = keep_ready = import_ahead = nothing

    def start(self, connection: socket.socket, _modules: object) -> SimpleNamespace:
        def work(own: socket.socket) -> None:
            with own:
                try:
                    worker.main([str(os.dup(own.fileno())), this_node().name])
                finally:
                    own.shutdown(socket.SHUT_RDWR)  # as the exit of a process does

        return SimpleNamespace(wait=runtime.start_thread(work, connection.dup(), name="worker").join)


def _unrecorded_operation(
    settings: Settings, kind: str, job: str, *_: object, name: str, **__: object
) -> AbstractContextManager[Operation]:
    return nullcontext(Operation(name, kind, job, settings.state_dir))


def _write_json(path: Path, document: object, **_: object) -> None:
    new = path.with_name(f".{threading.get_ident()}.tmp")
    new.write_text(json.dumps(document))
    new.replace(path)


def _make_folder(folder: Path) -> Path:
    if not folder.is_dir():
        folder.mkdir(parents=True, exist_ok=True)
    return folder


def _remember_addresses(_restore: object, addresses: AddressTables, *_: object) -> None:
    for tree in trees.trees_here():
        tree.former = addresses.former


def _healthy_readings(*_: object) -> dict[str, object]:
    nic = {"flaps": 0, "errors": 0, "down_for": None}
    gpu = {"ecc_errors": 0, "temperature": 60, "slowdown": 90, "action": 0, "lost": False, "xids": []}
    return {
        "problems": [],
        "nics": [{"name": name, **nic} for name in this_node().interfaces],
        "gpus": [{"index": index, **gpu} for index in range(RANKS)],
    }


def _stand_ins() -> dict[str, object]:
    enough_memory = SimpleNamespace(
        findings=no_findings,
        restore_findings=no_findings,
        note_shadow_cost=nothing,
        fits_whole=returning(True),
        read_in_pause_bytes=0,
        spare_bytes=0,
    )
    return {
        # What a real node has once, and this process for each node.
        "coordinator.node.spawner:WorkerLauncher": _WorkerThreads,
        "coordinator.config.settings:load_settings": lambda *_: this_node().settings,
        "snapshot.network.netns:addresses": lambda: this_node().interfaces,
        "coordinator.host.logs.setup:set_up_logging": nothing,
        "coordinator.host.signals:ignore_signals": nothing,
        "coordinator.records.requester:act_for": nothing,
        "coordinator.host.thread_priority:yield_to_job": nothing,
        # What concerns only the node's own disk, and would take half of the benchmark's time.
        "coordinator.records.operations.recording:operation": _unrecorded_operation,
        "coordinator.records.directory:write_json": _write_json,
        "coordinator.records.directory:make_private_dir": _make_folder,
        "coordinator.records.audit:_write": nothing,
        "coordinator.host.trusted_paths:check_file": nothing,
        "coordinator.host.trusted_paths:refuse_foreign_links": nothing,
        # Processes.
        "snapshot.process.launch:launch_job": trees.launch_job,
        "snapshot.process.launch:host_pid": lambda init, _: trees.find(init).root.pid,
        "snapshot.kernel.tree:find": trees.find,
        "snapshot.kernel.cgroups:memory_of": returning([SimpleNamespace(headroom=1 << 40)]),
        "snapshot.preflight.prediction.tree_size:read": trees.HollowTree.size,
        "snapshot.preflight.prediction.tree_size:count_sockets": lambda pid: (
            trees.find(pid).size().connections
        ),
        "snapshot.preflight.job.shadow_budget:ShadowBudget": returning(enough_memory),
        "coordinator.host.slurm_allocation:step_daemon": nothing,
        "coordinator.node.phases.calibration:current_calibration": returning(Calibration()),
        "coordinator.node.phases.cleanup:recover_dead_operations": no_findings,
        "coordinator.node.jobs.start_checks:on_node": no_findings,
        "coordinator.node.jobs.start_checks:of_restore": no_findings,
        "coordinator.node.jobs.file_check:answer": returning({"refused": [], "changes": no_changes()}),
        "coordinator.node.jobs.watcher_start:start_watcher": nothing,
        "coordinator.node.checks.stored_files:answer": returning(
            {"refused": [], "changes": no_changes(), "needs_metadata": False}
        ),
        "coordinator.node.jobs.set_aside:put_back": no_findings,
        "coordinator.node.lease_guard_start:LeaseGuardProcess": leases.HollowGuard,
        "coordinator.node.lease_guard_start:lease_of": lambda _, record: trees.find(record.root_pid).lease,
        # criu, GPUs and NCCL.
        "snapshot.criu.binary:find_criu": nothing,
        "snapshot.take.gpu_take:GpuTreeTake": takes.HollowTake,
        "snapshot.take.gpu_rescue:restore_gpu_state": nothing,
        "snapshot.restore.user_restore:restore_class_for": returning(takes.HollowRestore),
        "snapshot.migration.source:MigrationSource": migrations.HollowSource,
        "snapshot.migration.target:MigrationTarget": migrations.HollowTarget,
        "snapshot.migration.paused_peer:PausedPeer": migrations.HollowPeer,
        "snapshot.migration.paused_tree:PausedTree": migrations.HollowPausedTree,
        "snapshot.migration.requirements:check_target": no_findings,
        "coordinator.node.phases.migration.gpu_resume:living_tree": lambda paused: trees.processes.get(
            paused.top
        ),
        "snapshot.gpu.nccl.control:NcclRanks": trees.HollowNcclRanks,
        "coordinator.node.gpu.fleet_takes:VettedRanks": lambda pids, _features: trees.HollowNcclRanks(pids),
        "snapshot.gpu.nccl.bootstrap_paths:listening": trees.bootstrap_groups,
        "snapshot.preflight.gpu.nccl_findings:before_teardown": lambda findings, _: findings,
        "snapshot.preflight.gpu.nccl_findings:after_teardown": no_findings,
        # The node's network.
        "snapshot.kernel.net.abortive_close:descendants": no_findings,
        "snapshot.network.routes:TreeRoutes": migrations.HollowRoutes,
        "snapshot.network.translation.route_records:top_process": int,
        "snapshot.network.translation.old_addresses:jobs_with_tables": no_findings,
        "snapshot.network.translation.old_addresses:exempt_port": nothing,
        "snapshot.network.translation.old_addresses:remove": nothing,
        "coordinator.node.phases.restoring.addresses:check_translation": no_findings,
        "coordinator.node.phases.restoring.addresses:translate_addresses": _remember_addresses,
        "coordinator.node.jobs.listeners:answer": trees.answer_listeners,
        "coordinator.node.monitoring.nic_maintenance:keep_copying": nothing,
        "coordinator.node.monitoring.health:readings": _healthy_readings,
        # Pages.
        "snapshot.images.metadata.schema:find_problem": nothing,
        "coordinator.node.phases.upload:tree_writer": takes.LateWriter,
        "coordinator.node.phases.upload:TreeUpload": takes.HollowUpload,
        "coordinator.node.phases.upload:writer_memory": returning(0),
        "coordinator.dataplane.page_workers.parallel_restore:ParallelRestore": takes.page_restore,
        "coordinator.dataplane.prefetch_threads:prefetch_threads": returning(0),
        "coordinator.dataplane.page_stream:PageStreamSender": migrations.page_link,
        "coordinator.dataplane.page_stream:PageStreamReceiver": migrations.page_link,
    }


def _share_work() -> None:
    """Do once for all nodes of this process what gives each of them the same result."""
    ClusterFile.read = cache(ClusterFile.read)
    rebind(
        {
            "snapshot.kernel.procfs:boot_id": returning(procfs.boot_id()),
        }
    )
    # A restore's tables have all addresses of the job. Copies for all nodes would not fit into memory.
    addresses = product("coordinator.protocol.wire.job_addresses")
    addresses.json = SimpleNamespace(loads=lru_cache(1)(json.loads), dumps=json.dumps)


def _inject_faults() -> None:
    run_phase = worker.OperationWorker._run_phase
    put = DirectoryBackend.put

    def run_phase_late(self: worker.OperationWorker, participant: Any, phase: Phase) -> Any:
        timeline.note_first(phase.value)
        node = this_node()
        node.is_coming_up = phase is Phase.UP
        chance = node.chance(phase)
        if chance.random() < node.scenario.late_share:
            node.faults["late phases"] += 1
            time.sleep(chance.uniform(0, node.scenario.late_seconds))
        return run_phase(self, participant, phase)

    def put_or_fail(self: DirectoryBackend, name: str, data: bytes) -> None:
        node = this_node()
        is_first_pack = name.startswith(layout.PACKS) and not node.faults["failed uploads"]
        if is_first_pack and node.chance("upload").random() < node.scenario.failing_share:
            node.faults["failed uploads"] += 1
            raise StoreUnreachableError(store=self.location, what="the benchmark has made an upload fail")
        put(self, name, data)

    worker.OperationWorker._run_phase = run_phase_late
    DirectoryBackend.put = put_or_fail


def make_hollow(patience: int) -> None:
    """Change the product in this process. Call it before the first agent is made."""
    rebind(_stand_ins())
    _share_work()
    _inject_faults()
    os.kill = pids.for_hollow_pids(os.kill, lambda pid, number: trees.find(pid).end(number))
    multiply(patience, *_TIMES)
    pids.show_to_product()
    for module in ("restore", "migration.destination"):
        product(f"coordinator.node.phases.{module}").AddressMap = lambda _own, peers, _endpoints: peers
    # A real tree has so many chunks that its metadata is also an object of its own.
    product("storage.write.writer").LARGE_MANIFEST = 0

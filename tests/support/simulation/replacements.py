"""Puts the simulation beneath the product. This file is the whole list of what is not real.

`replace_runtime` must run before the rest of the product is imported, and `replace_the_rest` after it.
"""

from __future__ import annotations

import datetime
import fcntl
import gc
import importlib
import inspect
import logging
import os
import pkgutil
import platform
import random
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import grpc

from cw_snapshot._system.build import Build, this_build
from cw_snapshot.coordinator.host import runtime
from tests.support import node_kinds
from tests.support.simulation import network, threads
from tests.support.simulation.scheduler import EPOCH, scheduler

_SLOWER_POLLS = {
    "coordinator.node.agent:_WATCH_INTERVAL": datetime.timedelta(seconds=1.5),
    "coordinator.node.phases.migration.watchdog:_ROUND_SECONDS": 10.0,
    "coordinator.policy.healing.healer:_POLL_INTERVAL": datetime.timedelta(seconds=1.5),
    "coordinator.policy.election:_INTERVAL": 2.0,
}
"""Polls that find nothing would take most of a seed's time. No promise may depend on their intervals."""
originals: dict[str, Any] = {}
"""What `replace_the_rest` has replaced, by path, for a kind of seed that needs the real thing."""
_indexed_modules: set[str] = set()
_names: defaultdict[int, list[tuple[dict[str, Any], str]]] = defaultdict(list)
"""By the id of a callable."""


def _nothing(*_: object, **__: object) -> None:
    pass


def _returning(value: object) -> Any:
    return lambda *_, **__: value


def _no_findings(*_: object, **__: object) -> list[object]:
    return []


def _uptime(*_: object) -> float:
    return scheduler.now - scheduler.process.machine.booted


def _wall_clock() -> float:
    return EPOCH + scheduler.now + scheduler.process.machine.clock_error


class _Datetime(datetime.datetime):
    @classmethod
    def now(cls, zone: datetime.tzinfo | None = None) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(_wall_clock(), zone)


def _sleep(seconds: float) -> None:
    scheduler.call("sleep")
    scheduler.sleep(seconds)


def _random_bytes(size: int) -> bytes:
    return scheduler.random.randbytes(size)


def _shared_store(_connect: object) -> object:
    from tests.support.simulation.store import store

    return store


def replace_runtime() -> None:
    simulated = {
        "monotonic": _uptime,
        "boottime": _uptime,
        "time": _wall_clock,
        "time_ns": lambda: int(_wall_clock() * 1e9),
        "now": partial(_Datetime.now, datetime.UTC),
        "process_time": float,
        "thread_time": float,
        "sleep": _sleep,
        "random": lambda: scheduler.random,
        "token_bytes": _random_bytes,
        "token_hex": lambda size: _random_bytes(size).hex(),
        "start_thread": lambda work, *arguments, name: scheduler.start_thread(partial(work, *arguments)),
        "start_timer": threads.Timer,
        "in_background": threads.in_background,
        "thread_pool": threads.ThreadPool,
        "as_completed": threads.as_completed,
        "completed_within": threads.completed_within,
        "new_event": threads.Event,
        "new_lock": threads.Lock,
        "new_queue": threads.Queue,
        "run_main": lambda work: threads.EventLoop().run_until_complete(work),
        "event_loop": threads.event_loop,
        "wait_for": threads.wait_for,
        "open_channel": network.Channel,
        "try_port": network.try_port,
        "shared_store": _shared_store,
    }
    functions = inspect.getmembers(runtime, inspect.isfunction)
    real = {
        name for name, function in functions if function.__module__ == runtime.__name__ and name[0] != "_"
    }
    assert real == simulated.keys(), f"runtime and the simulation differ in {real ^ simulated.keys()}"
    vars(runtime).update(simulated)


def _import_the_product() -> None:
    """Import now what the product imports late, so that it is changed too, and no seed pays for it."""
    folders = (
        "admin.status",
        "cluster",
        "operations",
        "policy",
        "records",
        "recovery",
        "node.jobs",
        "node.phases",
    )
    for folder in folders:
        package = importlib.import_module(f"cw_snapshot.coordinator.{folder}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not any(part in module.name for part in (".explain", ".goodput", ".store.kubernetes")):
                importlib.import_module(module.name)
    commands = "run take restore recover migrate stop ps cluster cluster_status policy policy_run"
    late = [
        *(f"cli.{command}_cmd" for command in commands.split()),
        *(
            "cli.main",
            "cli.policy_page",
            "cli.status_page.terminal",
            "cli.base.passphrases",
            "cli.base.user_rules",
        ),
        *(f"coordinator.node.{name}" for name in ("server", "worker", "cache_topic", "monitoring.checkup")),
    ]
    for name in (*(f"cw_snapshot.{name}" for name in late), "_strptime", "encodings.idna", "grpc._utilities"):
        importlib.import_module(name)


def index_names() -> None:
    """Note under which names the product's modules have each callable. That touches most of this process's
    memory, so it is cheaper before a fork than after it.
    """
    for name in sys.modules.keys() - _indexed_modules:
        _indexed_modules.add(name)
        namespace = vars(sys.modules[name]) if name.startswith("cw_snapshot.") else {}
        for key, value in namespace.items():
            if callable(value):
                _names[id(value)].append((namespace, key))


def _rebind(replacements: dict[object, object]) -> None:
    """Replace these functions and classes under every name that a module of the product has for them."""
    index_names()
    moves = [(real, stand_in, _names.pop(id(real), [])) for real, stand_in in replacements.items()]
    for real, stand_in, names in moves:
        for namespace, key in names:
            if namespace[key] is real:
                namespace[key] = stand_in
                _names[id(stand_in)].append((namespace, key))


def _product(path: str) -> Any:
    return pkgutil.resolve_name(f"cw_snapshot.{path}")


class _NoIdentity:
    """Stands for a `TlsIdentity` and for its files."""

    client = server = _nothing

    def current(self) -> _NoIdentity:
        return self


def _stand_ins() -> dict[str, object]:
    from cw_snapshot.snapshot.preflight.prediction.predict import Calibration
    from tests.support.simulation import kernel, repository, trees

    no_limit = SimpleNamespace(
        findings=_no_findings,
        restore_findings=_no_findings,
        note_shadow_cost=_nothing,
        fits_whole=_returning(True),
        read_in_pause_bytes=0,
        spare_bytes=0,
    )
    return {
        # Trees and criu.
        "snapshot.process.launch:launch_job": trees.launch_job,
        "snapshot.process.launch:host_pid": lambda init, _: init,
        "snapshot.kernel.tree:find": trees.find_tree,
        "snapshot.take.tree_take:TreeTake": trees.TreeTake,
        "snapshot.restore.user_restore:restore_class_for": _returning(trees.TreeRestore),
        "snapshot.migration.source:MigrationSource": trees.MigrationSource,
        "snapshot.migration.target:MigrationTarget": trees.MigrationTarget,
        "snapshot.migration.paused_peer:PausedPeer": trees.PausedPeer,
        "snapshot.migration.paused_tree:PausedTree": trees.PausedTree,
        "snapshot.migration.requirements:check_target": _no_findings,
        "snapshot.preflight.restorability:predicted_findings": _no_findings,
        "coordinator.node.monitoring.node_kind:answer": lambda *_: node_kinds.kind(),
        "snapshot.criu.binary:find_criu": _nothing,
        "snapshot.images.metadata.privileges:uids_of": _no_findings,
        "snapshot.preflight.prediction.tree_size:read": _returning(trees.TREE_SIZE),
        "snapshot.preflight.job.shadow_budget:ShadowBudget": _returning(no_limit),
        "coordinator.node.lease_guard_start:LeaseGuardProcess": trees.LeaseGuard,
        "coordinator.node.lease_guard_start:lease_of": trees.lease_of,
        "coordinator.node.phases.calibration:current_calibration": _returning(Calibration()),
        "coordinator.node.phases.cleanup:recover_dead_operations": _no_findings,
        "coordinator.node.jobs.start_checks:on_node": _no_findings,
        "coordinator.node.jobs.start_checks:of_restore": _no_findings,
        "coordinator.node.jobs.socket_count:of_tree": _returning({"sockets": 0}),
        "coordinator.node.jobs.watcher_start:start_watcher": _nothing,
        "coordinator.node.jobs.set_aside:put_back": _no_findings,
        "coordinator.node.jobs.set_aside:put_back_in_container": _no_findings,
        "coordinator.node.jobs.set_aside:working_folder": _returning("/"),
        "coordinator.records.jobs.lost_work:note": _nothing,
        # A tree's sockets.
        "snapshot.kernel.net.abortive_close:descendants": _no_findings,
        "snapshot.network.netns:addresses": lambda: {"eth0": [scheduler.process.machine.address]},
        "snapshot.network.netns:in_pod_network": lambda: False,
        "snapshot.network.routes:TreeRoutes": trees.TreeRoutes,
        "snapshot.network.routes:maintain": _nothing,
        "snapshot.network.translation.route_records:top_process": int,
        "snapshot.network.translation.old_addresses:jobs_with_tables": _no_findings,
        "snapshot.network.translation.old_addresses:exempt_port": _nothing,
        "snapshot.network.translation.old_addresses:reset": _nothing,
        "snapshot.network.translation.old_addresses:remove": _nothing,
        "snapshot.network.translation.remembered:check_node": _nothing,
        "snapshot.network.translation.remembered:entries_for": lambda *_, **__: {},
        "snapshot.network.translation.remembered:peer_entries": lambda *_: {},
        "snapshot.network.translation.reserved_ports:reserve": _nothing,
        "coordinator.node.jobs.listeners:answer": _returning({"listeners": []}),
        "coordinator.node.jobs.stale_redirects:RedirectSweeper": _returning(
            SimpleNamespace(start=_nothing, note=_nothing)
        ),
        # The bytes of snapshots.
        "storage.backends.urls:open_backend": _returning(repository.backend),
        "coordinator.node.phases.upload:tree_writer": repository.Writer,
        "coordinator.node.phases.upload:writer_memory": _returning(0),
        "coordinator.node.phases.upload:store_space_findings": _no_findings,
        "coordinator.node.phases.upload:TreeUpload": repository.Upload,
        "storage.write.known_chunks:KnownChunks": _nothing,
        "coordinator.dataplane.dedup.member:GroupMember": repository.DedupGroup,
        "coordinator.dataplane.manifests:open_tree": repository.Reader,
        "coordinator.dataplane.manifests:metadata_of_trees": repository.metadata_of_trees,
        "coordinator.dataplane.page_workers.parallel_restore:ParallelRestore": repository.PageRestore,
        "coordinator.dataplane.prefetch_threads:prefetch_threads": _returning(0),
        "coordinator.dataplane.page_stream:PageStreamSender": trees.PageSender,
        "coordinator.dataplane.page_stream:PageStreamReceiver": trees.PageReceiver,
        # The kernel.
        "_system.threads:in_daemon_thread": threads.in_background,
        "snapshot.kernel.procfs:boot_id": lambda: scheduler.process.machine.boot_id,
        "snapshot.kernel.procfs:is_running": kernel.is_running,
        "snapshot.kernel.procfs:read_stat": kernel.read_stat,
        "snapshot.kernel.procfs:own_pid_namespace": _returning(1),
        "snapshot.kernel.procfs:namespace": _returning(2),
        "snapshot.kernel.cgroups:memory_of": _returning([SimpleNamespace(headroom=1 << 40, limit=1 << 40)]),
        "coordinator.protocol.migration_outcome:datagram_socket": network.datagram_socket,
        "coordinator.protocol.wire.frames:FramedSocket": lambda socket: socket,
        "coordinator.node.spawner:WorkerLauncher": kernel.WorkerLauncher,
        "coordinator.admin.status.remote_status:collect_with_timeout": kernel.collect_with_timeout,
        "coordinator.records.requester:_name": _returning("root"),
        "coordinator.records.directory:lock_holder": _no_findings,
        "coordinator.records.requester:login_of": lambda _: {},
        "coordinator.host.slurm_allocation:step_daemon": _nothing,
        "coordinator.host.resource_limits:raise_descriptor_limit": _nothing,
        "coordinator.host.resource_limits:refuse_low_limits": _nothing,
        # Rights and TLS, so that any user can run the simulation.
        "coordinator.records.permissions:secure_state_dir": _nothing,
        "coordinator.host.trusted_paths:check_file": _nothing,
        "coordinator.protocol.tls:TlsIdentity": _returning(_NoIdentity()),
        "coordinator.protocol.relay.proof:prove": lambda *_: _product(
            "coordinator.protocol.relay.relay_pb2:FromRelay"
        )(),
        "coordinator.protocol.relay.proof:is_proven": _returning(True),
        # What only watches hardware, or writes to the machine's syslog.
        "coordinator.node.monitoring.nic_maintenance:keep_copying": _nothing,
        "coordinator.node.monitoring.checkup:note_listener": _nothing,
        "coordinator.node.mirror.folders:memory_folder": _nothing,
        "coordinator.records.audit:_send": _nothing,
        "cli.policy_run_cmd:_expiries": _returning(dict),
    }


def _refuse(what: str, *_: object, **__: object) -> None:
    stack = "".join(traceback.format_stack(limit=6)[:-1])
    scheduler.fail(f"defect: {scheduler.process} {what}, which the simulation does not replace:\n{stack}")
    scheduler.block(None)


def replace_the_standard_library() -> None:
    """Serve the code beneath the control plane, such as `storage`, which does not use `runtime`."""
    from tests.support.simulation import kernel

    vars(time).update(
        time=_wall_clock, time_ns=runtime.time_ns, monotonic=_uptime, clock_gettime=_uptime, sleep=_sleep
    )
    vars(secrets).update(token_hex=runtime.token_hex, token_bytes=_random_bytes)
    vars(os).update(
        getpid=lambda: scheduler.process.pid,
        geteuid=lambda: 0,
        uname=lambda: os.uname_result(("Linux", scheduler.process.machine.name, "6.12.0", "", "x86_64")),
        kill=kernel.kill,
        killpg=kernel.kill,
        pidfd_open=kernel.pidfd_open,
        replace=kernel.replace_file,
        fsync=_nothing,
        urandom=_random_bytes,
    )
    vars(signal).update(
        signal=kernel.set_signal,
        getsignal=kernel.get_signal,
        pthread_sigmask=kernel.mask_signals,
        raise_signal=kernel.raise_signal,
        pidfd_send_signal=kernel.pidfd_send_signal,
    )
    platform.node = lambda: scheduler.process.machine.name
    fcntl.flock = kernel.flock
    grpc.server = network.GrpcServer
    # A run is short, and a collection could run the `finally` block of a generator at any moment.
    gc.disable()
    vars(gc).update(enable=_nothing, freeze=_nothing)

    # These would run, or reach something, outside the simulation.
    threading.Thread.start = partial(_refuse, "starts a thread")
    os.fork = partial(_refuse, "forks")
    subprocess.Popen.__init__ = partial(_refuse, "starts a program")
    socket.socket.__init__ = partial(_refuse, "opens a socket")
    random.seed(0)


class _Timeline(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        scheduler.note_detail(self.format(record), scheduler.process)
        if record.exc_info and record.levelno >= logging.ERROR:
            scheduler.fail(f"defect: {scheduler.process} has logged a traceback:\n{self.format(record)}")


def replace_the_rest() -> None:
    from tests.support.simulation import kernel, trees

    _import_the_product()
    witness_of = _product("coordinator.node.lease_witness:witness_of")

    def own_witness(*arguments: object) -> object:
        private = scheduler.process.private
        if witness_of not in private:
            private[witness_of] = witness_of.__wrapped__(*arguments)
        return private[witness_of]

    error_document = _product("coordinator.protocol.wire.remote_errors:error_document")

    def fail_at_defects(error):
        if not isinstance(error, _product("errors:CwError")):
            scheduler.fail("defect: " + "".join(traceback.format_exception(error)))
        return error_document(error)

    by_path = _stand_ins()
    originals.update({path: _product(path) for path in by_path})
    # Each path gets an object of its own, so that it can be replaced again without the others.
    stand_ins = {
        originals[path]: partial(stand_in) if stand_in in (_nothing, _no_findings) else stand_in
        for path, stand_in in by_path.items()
    }
    stand_ins[error_document] = fail_at_defects
    _rebind(stand_ins | {witness_of: own_witness, ThreadPoolExecutor: threads.ThreadPool})
    for name in ("storage.catalog.repository", "coordinator.diagnostics.clock_skew"):
        _product(name).datetime = _Datetime
    cluster_file = _product("coordinator.config.cluster_file:ClusterFile")
    cluster_file.read = cache(cluster_file.read)  # it never changes
    for path, value in _SLOWER_POLLS.items():
        module, _, name = path.partition(":")
        assert type(value) is type(_product(path))
        setattr(_product(module), name, value)
    _product("coordinator.node.phases.take:TakeParticipant")._kind = trees.TreeTake
    _product("coordinator.diagnostics.fabric.monitor:FabricMonitor").follow = _nothing
    _product("coordinator.node.agent").socket = SimpleNamespace(socketpair=kernel.LocalSocket.pair)
    _product("coordinator.node.agent").this_build = _returning(Build(this_build().version, "simulated"))
    own_socket = SimpleNamespace(socket=lambda fileno: scheduler.process.private[kernel.LocalSocket])
    _product("coordinator.node.worker").socket = own_socket
    _product("coordinator.node.worker").act_for = _nothing
    _product("coordinator.records.operations.abort").select = SimpleNamespace(poll=kernel.PidfdPoll, POLLIN=1)
    signals = _product("coordinator.host.signals")
    signals.Path = kernel.status_file
    signals.threading = SimpleNamespace(
        current_thread=lambda: scheduler.thread, main_thread=lambda: scheduler.process.main
    )
    scheduler.process_globals += [
        (signals, name, list) for name in ("_received", "_deferred", "_from_recovery", "_entered")
    ]
    shared = _product("coordinator.records.jobs.storage.shared")
    scheduler.process_globals.append((shared, "_entries_of", lambda: cache(shared.JobEntries)))
    logging.root.handlers = [_Timeline()]

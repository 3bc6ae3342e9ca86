"""A drill: a snapshot is restored where it can harm nothing, runs for a while, and is thrown away.

The command re-executes itself in new pid and mount namespaces, so its exit kills everything. Inside:

    files     nothing that is written stays, shared memory is empty (:mod:`isolation`)
    store     threads that stay outside access it (:mod:`host_store`)
    network   a new namespace with nothing but the addresses that the job had
    nodes     several are simulated by a lab in there (:mod:`lab`)
    restore   the usual one, with a state directory of its own
    watch     does every rank use CPU time? (:mod:`progress_check`)
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path

from cw_snapshot._system.libc import CLONE_NEWNS, LIBC
from cw_snapshot.coordinator.admin.drill.host_store import HostNetworkBackend, enter_empty_network
from cw_snapshot.coordinator.admin.drill.isolation import (
    MountProtection,
    NotIsolatedError,
    isolate_files,
    set_up_loopback,
)
from cw_snapshot.coordinator.admin.drill.lab import (
    local_copy,
    replay_on_lab,
    restore_despite_changed_files,
    restore_on_lab,
)
from cw_snapshot.coordinator.admin.drill.progress_check import DrillReport, check_progress
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.manifests import open_tree
from cw_snapshot.coordinator.host.signals import deliver_deferred
from cw_snapshot.coordinator.operations.containers import check_targets
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor, is_of_cluster
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.coordinator.recovery.same_step import has_hook
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import TreeGoneError
from cw_snapshot.snapshot.kernel.tree import find as find_tree
from cw_snapshot.snapshot.tree_metadata import SocketEndsJson
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, SnapshotRef

_MIB = 1 << 20
_MEMORY_SHARE = 0.8
"""The share of the available memory that a drill may use. The original job may still run and grow."""
_STORE_THREADS = 4
"""How many threads a drill keeps in the host's network for calls to the store, beyond one for each thread
that reads pages.
"""
_LOG_RETENTION = timedelta(days=7)
"""How long the logs of a failed drill are kept."""
_NON_ROUTABLE = ("127.", "0.0.0.0", "::", "?")  # noqa: S104
"""Prefixes of the socket addresses that a drill need not add to its network namespace: loopback, wildcard and
unknown ones.
"""


class NoRoomForDrillError(CwError):
    """A drill of {snapshot} needs {needed} MiB of memory, and {available} MiB are left here; a running job
    might be killed for lack of memory.

    Fix: drill on another machine that reaches the repository, or when the job does not run.
    """

    code = "no-room-for-drill"
    exit_code = ExitCode.REFUSED


class NoProgressError(CwError):
    """{snapshot} was restored, but the job does not make progress.

    Fix: read the job's output in {folder}. A drill has no access to the outside network, so a job that needs
    that network can't pass.
    """

    code = "no-progress"
    exit_code = ExitCode.ABORTED


class NoReplayError(CwError):
    """A recovery from {snapshot} would lose steps instead of going on at the same step: {why}

    Fix: remove that cause. docs/guides/same-step.md says which jobs can recover without losing a step.
    """

    code = "no-replay"
    exit_code = ExitCode.ABORTED


def check_free_memory(commit: Commit) -> None:
    """Check that this machine has enough free memory for a drill of the snapshot.

    :raises NoRoomForDrillError: the drill would leave running jobs short of memory.
    """
    needed = summary_of(commit).get("take", {}).get("pages", {}).get("seen_bytes", 0)
    available = min(group.headroom for group in cgroups.memory_of([os.getpid()]))
    if needed > _MEMORY_SHARE * available:
        raise NoRoomForDrillError(
            snapshot=commit.snapshot, needed=needed // _MIB, available=available // _MIB
        )


def prefer_for_oom_kill(pids: Iterable[int]) -> None:
    """Make the kernel's OOM killer choose these processes before any other."""
    for pid in pids:
        with suppress(OSError):  # it has ended
            Path(f"/proc/{pid}/oom_score_adj").write_text("1000")


def drill(
    token: str,
    host_repository: Repository,
    settings: Settings,
    run_for: timedelta,
    progress: ProgressSink,
    *,
    same_step: bool = False,
) -> DrillReport:
    """Restore a snapshot, watch it run, and kill it. Call this only in a process from
    `namespaces.run_isolated`.

    :param token: names the snapshot, in any form that `Repository.find` accepts.
    :param same_step: after watching it, try a same-step recovery too.
    :raises NoProgressError: a rank does nothing, or has ended.
    :raises NoReplayError: a recovery would be a rollback.
    """
    backend = HostNetworkBackend(host_repository.backend, settings.threads + _STORE_THREADS)
    repository = Repository(backend, host_repository.config, host_repository.opened_by)
    ref = repository.find(token)
    with _audited(settings, repository, ref):
        commit = repository.read_commit(ref)
        require_kind(commit, EntryKind.SNAPSHOT)
        return _drill(commit, repository, settings, run_for, progress, same_step=same_step)


@contextmanager
def _audited(settings: Settings, repository: Repository, ref: SnapshotRef) -> Iterator[None]:
    """Write the drill's lines of the audit trail from a thread that keeps the host's mounts.

    Whatever the other threads write goes to a temporary overlay and is lost.
    """
    audited = audit.on_repository(settings, "drill", repository, ref)
    with ThreadPoolExecutor(1) as host_thread, ExitStack() as stack:
        # With its own copy of the mount namespace, this thread does not see the overlays that come later.
        if host_thread.submit(LIBC.unshare, CLONE_NEWNS).result():
            raise NotIsolatedError(why="no mount namespace can be made")
        # This is `with audited:`, but entered and left in that thread.
        host_thread.submit(audited.__enter__).result()
        stack.push(lambda *failure: host_thread.submit(audited.__exit__, *failure).result())
        yield


def _drill(
    commit: Commit,
    repository: Repository,
    settings: Settings,
    run_for: timedelta,
    progress: ProgressSink,
    *,
    same_step: bool = False,
) -> DrillReport:
    ref = commit.ref
    if same_step and not has_hook(commit):
        raise NoReplayError(snapshot=ref.snapshot, why="the job was not started with --same-step")
    check_targets(commit)  # refuses a snapshot that can only be restored into containers
    check_free_memory(commit)
    prefer_for_oom_kill([os.getpid()])

    _delete_old_drills(settings.state_dir / "drills")
    folder = make_private_dir(settings.state_dir / "drills" / f"{ref.snapshot}.{secrets.token_hex(4)}")
    report = DrillReport(ref.job, ref.snapshot)
    started_at = time.monotonic()
    url = settings.repository or ""
    # The lab's nodes can't reach a remote repository.
    if is_of_cluster(commit) and "://" in url:
        url = str(folder / "repository")
        repository = local_copy(repository, commit, Path(url), settings)

    protections = isolate_files(make_private_dir(folder / "memory"), [folder.parent])
    report.read_only = [
        path for path, protection in protections.items() if protection is MountProtection.READ_ONLY
    ]
    enter_empty_network()
    # `cluster=None` keeps the restore away from the real cluster's store. The optional GPU features are off:
    # they need a stored result of `gpu-check`, which the new state directory lacks.
    drill_settings = replace(settings, state_dir=folder, repository=url, cluster=None, gpu_features=())
    if is_of_cluster(commit):
        set_up_loopback([])
        stores, report.changed_files = restore_on_lab(commit, repository, drill_settings)
    else:
        stores = [JobStore(folder)]
        report.changed_files = _restore_here(commit, repository, drill_settings, progress)
    deliver_deferred()  # act on the signals that were put off during the restore
    report.restore_seconds = round(time.monotonic() - started_at, 3)

    # The restored processes have the original job's OOM score, and not the one that we set above.
    for store in stores:
        with suppress(TreeGoneError, ProcessGoneError):
            tree = find_tree(store.find(ref.job).record.root_pid)
            prefer_for_oom_kill(member.pid for member in tree.living)
    check_progress(report, stores, run_for)
    if report.problems:
        # Save the logs: whatever was written outside `folder` vanishes with the overlays.
        for number, store in enumerate(stores):
            with suppress(OSError):
                shutil.copyfile(store.find(ref.job).record.log, folder / f"output.{number}.log")
        raise NoProgressError(snapshot=ref.snapshot, folder=folder, evidence=report.problems)
    if same_step:
        report.same_step = asdict(replay_on_lab(commit, repository, drill_settings))

    for store in stores:
        with suppress(OSError):
            os.kill(store.find(ref.job).record.init, signal.SIGKILL)
    shutil.rmtree(folder, ignore_errors=True)
    # A recovery that has skipped no step was only a rollback to the snapshot.
    if report.same_step and not report.same_step["skipped_steps"]:
        raise NoReplayError(snapshot=ref.snapshot, why=report.same_step["reason"])
    return report


def _restore_here(
    commit: Commit, repository: Repository, settings: Settings, progress: ProgressSink
) -> list[str]:
    set_up_loopback(_addresses(open_tree(repository, commit.nodes[0].ref).metadata["sockets"]))
    settings = replace(settings, page_worker_size=0)  # only our own threads can reach the store
    return restore_despite_changed_files(
        commit, LocalExecutor(JobRecords(settings.state_dir), settings), repository, progress
    )


def _delete_old_drills(drills: Path) -> None:
    """Delete the folders that failed drills left more than a week ago."""
    with suppress(OSError):
        for folder in drills.iterdir():
            if time.time() - folder.stat().st_mtime > _LOG_RETENTION.total_seconds():
                shutil.rmtree(folder, ignore_errors=True)


def _addresses(sockets: Sequence[SocketEndsJson]) -> set[str]:
    """Return the local IP addresses of a job's TCP and UDP sockets, except loopback and wildcard ones. A
    drill adds them to its network namespace.
    """
    endpoints = [socket["local"] for socket in sockets if socket["kind"] in ("tcp", "udp")]
    addresses = {endpoint.rpartition(":")[0] for endpoint in endpoints}
    return {address for address in addresses if address and not address.startswith(_NON_ROUTABLE)}

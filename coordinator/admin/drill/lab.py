"""Run the drill of a multi-node job on a lab that is created inside the drill's own namespaces."""

from __future__ import annotations

import json
import secrets
from datetime import timedelta
from functools import partial
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperProcess, python_module
from cw_snapshot.coordinator.admin.drill.isolation import empty_folders
from cw_snapshot.coordinator.admin.drill.replay_check import check_replay
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.phases.upload import share_memory, tree_writer
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import Executor, NoProgress, ProgressSink
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.recovery.same_step import SameStepReport
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.write.copier import SnapshotCopier

_LAB = "drill"
_FOLDER = Path("/run/cw-snapshot/labs") / _LAB
_KEY_BYTES = 32


class NoDrillLabError(CwError):
    """The virtual cluster (lab) for the drill did not start.

    Fix: correct the error in the lab's output, shown here. Then check that `cw-snapshot lab up` works on this
    machine.
    """

    code = "no-drill-lab"
    exit_code = ExitCode.REFUSED


def local_copy(repository: Repository, commit: Commit, folder: Path, settings: Settings) -> Repository:
    """Copy a snapshot into a new local repository with a throwaway key, and return that repository.

    The drill's nodes can't reach the store.
    """
    key = KeyFile(secrets.token_bytes(_KEY_BYTES), "the drill's own")
    target = Repository.init(open_backend(folder, create=True), keys=[key])
    writer_settings, limits = share_memory(settings)
    copier = SnapshotCopier(
        repository,
        target,
        lambda broker: tree_writer(target, broker, writer_settings, lambda _: None),
        threads=settings.threads,
        limits=limits,
    )
    copier.copy(commit)
    return target


def restore_on_lab(
    commit: Commit, repository: Repository, settings: Settings
) -> tuple[list[JobStore], list[str]]:
    """Restore a job on a new lab with one node per tree. Call this only inside a drill's own namespaces.

    :param settings: the settings for the restore. Their repository must be one that the lab's nodes can
        reach.
    :returns: the job records of each tree, and a message for each file that has changed since the snapshot
        and was used as it is now.
    """
    # Hide the host's own labs and network namespaces from the new lab.
    empty_folders([Path("/run/netns"), Path("/run/cw-snapshot")])
    arguments = [
        "lab",
        "up",
        "--lab",
        _LAB,
        "--node-count",
        str(len(commit.nodes)),
        "--nic-count",
        "1",
        "--json",
    ]
    command = python_module("cw_snapshot.cli", *arguments)
    lab_up = HelperProcess("lab up", command, stdio=(INHERIT, PIPE, PIPE)).finish()
    if lab_up.returncode:
        raise NoDrillLabError(evidence=lab_up.stderr.decode(errors="replace").splitlines())
    nodes = [node["node"] for node in json.loads(lab_up.stdout)["nodes"]]
    changed_files = _restore_on(nodes, commit, repository, settings)
    return [tree_store(_FOLDER / "nodes" / node, number) for number, node in enumerate(nodes)], changed_files


def replay_on_lab(commit: Commit, repository: Repository, settings: Settings) -> SameStepReport:
    """Try a same-step recovery of the job that :func:`restore_on_lab` has restored."""
    job = JobRecords(settings.state_dir).cluster.find(commit.ref.job)
    assert job is not None
    restore_again = partial(_restore_on, job.nodes, commit, repository, settings)
    state_dirs = [_FOLDER / "nodes" / node for node in job.nodes]
    return check_replay(job, Cluster.load(_FOLDER / "cluster.json"), state_dirs, restore_again)


def _restore_on(nodes: list[str], commit: Commit, repository: Repository, settings: Settings) -> list[str]:
    cluster = Cluster.load(_FOLDER / "cluster.json")
    executor = ClusterExecutor(JobRecords(settings.state_dir), settings, nodes, cluster)
    return restore_despite_changed_files(commit, executor, repository, NoProgress())


def restore_despite_changed_files(
    commit: Commit, executor: Executor, repository: Repository, progress: ProgressSink
) -> list[str]:
    """Restore a snapshot for a drill although the job's files have changed since. Files that have grown are
    cut back to their size at the snapshot; if that is not enough, the files are used as they are now.

    Return a message for each file that was used as it is.
    """
    changed_files: list[str] = []
    for file_policy in (FilePolicy.REWIND, FilePolicy.KEEP):
        try:
            restore(
                RestoreRequest(commit.ref, file_policy, lease=timedelta()), executor, repository, progress
            )
            break
        except CwError as error:
            if file_policy is FilePolicy.KEEP or error.code != "files-differ":
                raise
            changed_files = error.evidence
    return changed_files

"""Start the watcher (`checks/watcher.py`) of a tree that has begun to run on this node."""

from __future__ import annotations

import math
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from cw_snapshot._system.launcher import NULL, HelperMode, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.setup import log_variables
from cw_snapshot.coordinator.node.jobs.secret_variables import without_store_keys
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobState, JobStore, tree_stores
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.preflight.running import CheckHistory, not_checked

FIRST_CHECK_VARIABLE = "CWSNAP_FIRST_CHECK_S"
"""The variable that gives the seconds until a job's first check; 0 for no checks. The job's own value counts,
or else that of the agent or command that starts or restores it.
"""
_FIRST_CHECK = 30.0
_SHORTEST = 0.1
_LONGEST = 86400.0
_WATCHER = "cw_snapshot.coordinator.node.checks.watcher"
_NOT_PASSED = ("CW_SNAPSHOT_PASSPHRASE", "CW_SNAPSHOT_CONFIG")
"""A check opens no repository, and the file with the starter's settings may be gone by then."""


def first_check_seconds(environment: Mapping[str, str], *, gpu: bool = False) -> float:
    """Return the time until the first check of a job with this environment; 0 if it gets no checks.

    Only GPU jobs get them unasked, because their frameworks' defaults often refuse takes.

    :param gpu: the job is known to use GPUs, whatever its environment says.
    """
    with dropping(KeyError, ValueError):
        seconds = float(environment[FIRST_CHECK_VARIABLE])
        if not math.isnan(seconds):
            return min(max(seconds, _SHORTEST), _LONGEST) if seconds > 0 else 0.0
    return _FIRST_CHECK if gpu or "libcwnccl.so" in environment.get("LD_PRELOAD", "") else 0.0


def start_watcher(
    store: JobStore,
    record: JobRecord,
    settings: Settings | None = None,
    environment: Mapping[str, str] | None = None,
    *,
    gpu: bool = False,
) -> None:
    """Have a running tree checked from now on, if it is to be checked and has no watcher yet. Never raises:
    the job does not need its watcher. If checkpoints are set aside for the tree, also start its keeper.

    :param settings: None if this process has them in its environment.
    :param environment: the job's; None to read that of its root process.
    """
    if record.set_aside:
        from cw_snapshot.coordinator.node.jobs.keeper_start import start_keeper  # late: `run` needs none

        start_keeper(record, _helper_environment(settings))
    with dropping(OSError, CwError):  # the job has ended
        if environment is None:
            environment = _environment_of(record.root_pid)
        default = {name: value for name, value in os.environ.items() if name == FIRST_CHECK_VARIABLE}
        first_wait = first_check_seconds({**default, **environment}, gpu=gpu)
        if not first_wait:
            return
        root_pidfd = os.pidfd_open(record.root_pid)
        try:
            _spawn(root_pidfd, first_wait, store, record, settings)
        except (OSError, subprocess.SubprocessError) as error:
            why = f"the process that checks the running job did not start: {type(error).__name__}"
            findings = (not_checked(why),)
            running_findings.write_history(record, CheckHistory(findings, findings))
        finally:
            os.close(root_pidfd)


def start_missing_watchers(settings: Settings) -> None:
    """Start a watcher for each running tree of this node that has none. If the agent runs in a container, the
    watchers of jobs in containers die with it. Jobs of older releases never had one.

    It works in the background, because reading the environment of a hung job may hang.
    """
    runtime.start_thread(_start_all, settings, name="watchers")


def _start_all(settings: Settings) -> None:
    with dropping(OSError, CwError):
        for store in (JobStore(settings.state_dir), *tree_stores(settings.state_dir).values()):
            for view in store.all_running():
                if view.state is JobState.RUNNING:
                    start_watcher(store, view.record, settings)


def _environment_of(pid: int) -> dict[str, str]:
    words = os.fsdecode((procfs.PROC / str(pid) / "environ").read_bytes()).split("\0")
    assignments = (word.partition("=") for word in words)
    return {name: value for name, _, value in assignments}


def _helper_environment(settings: Settings | None) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if name not in _NOT_PASSED}
    environment |= settings.to_environment() if settings else log_variables()
    return without_store_keys(environment, ()) | {"OPENBLAS_NUM_THREADS": "1"}


def _spawn(
    root_pidfd: int, first_wait: float, store: JobStore, record: JobRecord, settings: Settings | None
) -> None:
    environment = _helper_environment(settings)
    folder = Path(record.status).parent
    command = python_module(_WATCHER, root_pidfd, first_wait, folder, store.state_dir, record.id)
    watcher = HelperProcess(
        "watcher", command, HelperMode.DAEMON, stdio=(NULL, NULL, NULL), fds=[root_pidfd], env=environment
    )
    watcher.finish().check_returncode()  # it exits at once, and its fork watches

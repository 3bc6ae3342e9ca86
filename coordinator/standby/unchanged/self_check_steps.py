"""Runs one of an agent's self-checks (`self_check.py`). If it fails, this prints why, and exits with 1.

python -I -m cw_snapshot.coordinator.standby.unchanged.self_check_steps CODE
"""

from __future__ import annotations

import os
import shutil
import sys
from dataclasses import replace
from datetime import timedelta

from cw_snapshot._system.launcher import bare_python
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.unprotected import CANNOT_RESTORE
from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository

_JOB = "self-check"
_PROGRAM = """
import os, sys, time
open("started", "w").close()
for _ in range(3000):
    if os.path.exists("restored"):
        sys.exit()
    time.sleep(0.1)
sys.exit(1)
"""
"""The test process. It ends by itself, also if the check is killed."""
_LIMIT = timedelta(seconds=30)
_POLL = timedelta(seconds=0.05)
_LONGEST_TEXT = 400


def open_as_restorer(settings: Settings) -> None:
    """Open the repository with this node's own key, credentials and mounts. A take gets its coordinator's."""
    with dropping(CwError):  # without the cluster's store, the settings are the best guess
        fleet = SlurmDocuments(open_store(settings)).fleet()
        if fleet and fleet.repository:
            settings = replace(settings, repository=fleet.repository)
    open_repository(settings)


def restore_test_process(agents_settings: Settings) -> str:
    """Start, take and restore a process. Return what is wrong with it afterwards, or "".

    It has a state directory and a repository of its own, so it is in no list and in no audit trail.
    """
    # Late, since the other check is repeated, and does not need the engine.
    from cw_snapshot.coordinator.node.jobs.start import StartRequest, TreePosition, start_tree
    from cw_snapshot.coordinator.operations.executor import NoProgress
    from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
    from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
    from cw_snapshot.coordinator.operations.restore import restore
    from cw_snapshot.coordinator.operations.take import take
    from cw_snapshot.coordinator.records.jobs import termination
    from cw_snapshot.coordinator.records.jobs.cluster import JobRecords

    folder = agents_settings.state_dir / _JOB
    shutil.rmtree(folder, ignore_errors=True)
    home = make_private_dir(make_private_dir(folder) / "home")
    state_dir = make_private_dir(folder / "state")
    settings = Settings(state_dir, str(folder / "repository"), max_pause=_LIMIT, threads=1, library_copies=0)
    repository = Repository.init(open_backend(make_private_dir(folder / "repository")))
    jobs = JobRecords.of(settings)
    try:
        request = StartRequest(_JOB, bare_python("-c", _PROGRAM), {}, folder=home)
        start_tree(jobs, request, {}, TreePosition())
        for _ in range(int(_LIMIT / _POLL)):
            if (home / "started").exists() or not termination.wait(jobs, _JOB, _POLL).runs:
                break
        taken = take(TakeRequest(_JOB, stop=True), LocalExecutor(jobs, settings), repository, NoProgress())
        snapshot = repository.find(taken.snapshot)
        restore(RestoreRequest(snapshot), LocalExecutor(jobs, settings), repository, NoProgress())
        (home / "restored").touch()
        view = termination.wait(jobs, _JOB, _LIMIT)
        return "" if view.exit_code == 0 else f"the restored process has not finished: {view.describe()}"
    finally:
        with dropping(CwError):
            termination.stop(jobs, _JOB, timedelta())
        shutil.rmtree(folder, ignore_errors=True)


def main(code: str) -> str:
    """Return why the check has failed, or ""."""
    try:
        settings = load_settings(os.environ, {})
        if code == CANNOT_RESTORE:
            return restore_test_process(settings)
        open_as_restorer(settings)
    except CwError as error:
        return " ".join([error.message, *error.evidence[:1]])
    except OSError as error:
        return str(error)
    return ""


if __name__ == "__main__":
    forbid_core_dumps()
    set_up_logging("self-check")
    failure = main(sys.argv[1])
    # The owners of the node's jobs get to read this.
    redactor = Redactor()
    redactor.learn(os.environ)
    sys.stdout.write(redactor.hide_known_secrets(redactor.text(failure))[:_LONGEST_TEXT])
    sys.exit(1 if failure else 0)

"""An agent's part in the prune of a large repository: one folder, in a process of its own at nice 19.

The process keeps the folder's memory and the repository's key out of the agent. It may be killed at any
instant, as any prune may. It gets the question on its standard input, because arguments are public.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from datetime import timedelta

from cw_snapshot._system.launcher import HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs.setup import log_variables, set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.protocol.messages.prune import FolderPruneAnswer, FolderPruneQuestion
from cw_snapshot.coordinator.protocol.wire import remote_errors
from cw_snapshot.errors import CwError, ExitCode


class FolderPruneFailedError(CwError):
    """Node {node} could not prune folder {folder}: {why}.

    Fix: check that the node reaches the same repository, and has free memory. Other nodes, or the command
    itself, prune the folder instead.
    """

    code = "folder-prune-failed"
    exit_code = ExitCode.ABORTED


def answer(node: str, _settings: Settings, question: FolderPruneQuestion) -> FolderPruneAnswer:
    """Prune the folder, and return once that is done."""
    pruner = HelperProcess("folder pruner", python_module(__name__, node), env=os.environ | log_variables())
    process = pruner.finish(json.dumps(question).encode())
    if process.returncode == 0:
        prune_answer: FolderPruneAnswer = json.loads(process.stdout)
        return prune_answer
    if process.returncode > 0 and process.stdout:
        raise remote_errors.from_text(process.stdout.decode(errors="replace"), node)
    why = f"its process ended with status {process.returncode}"
    if process.returncode == -signal.SIGALRM:
        why = f"it was not done after {question['seconds']:.0f} s"
    raise FolderPruneFailedError(node=node, folder=question["folder"], why=why)


def _prune(node: str, question: FolderPruneQuestion) -> FolderPruneAnswer:
    from cw_snapshot.storage.backends import layout
    from cw_snapshot.storage.catalog.repository import Repository
    from cw_snapshot.storage.encryption.keys import MasterKey
    from cw_snapshot.storage.format.commit import SnapshotRef
    from cw_snapshot.storage.maintenance.prune import prune
    from cw_snapshot.storage.maintenance.prune_options import COUNTS, PruneOptions

    folder = question["folder"]
    if folder not in layout.FOLDERS:
        raise FolderPruneFailedError(node=node, folder=repr(folder[:20]), why="there is no such folder")
    keys = [MasterKey(bytes.fromhex(question["key"]))] if question["key"] else []
    repository = Repository.open(question["url"], keys)
    if repository.config.repository_id != question["repository_id"]:
        why = f"it finds another repository at {repository.backend.location}"
        raise FolderPruneFailedError(node=node, folder=folder, why=why)
    options = PruneOptions(
        grace=timedelta(seconds=question["grace_seconds"]),
        most_unused=question["most_unused"],
        repack_located=question["repack_located"],
        dry_run=question["dry_run"],
        folders=(folder,),
        ignored=frozenset(SnapshotRef(job, snapshot) for job, snapshot in question["ignored"]),
    )
    report = prune(repository, options)
    return {
        "counts": {name: getattr(report, name) for name in COUNTS},
        "interrupted": report.interrupted,
        "full": remote_errors.to_text(report.full) if report.full else None,
        "problems": [remote_errors.to_text(problem) for problem in report.problems],
    }


def _main(node: str) -> int:
    forbid_core_dumps()
    set_up_logging("pruner")
    os.nice(19)  # the node's jobs go first
    question: FolderPruneQuestion = json.load(sys.stdin)
    signal.setitimer(signal.ITIMER_REAL, question["seconds"])  # this also holds if the agent dies
    try:
        json.dump(_prune(node, question), sys.stdout)
    except Exception as error:
        sys.stdout.write(remote_errors.to_text(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1]))

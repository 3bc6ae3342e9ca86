"""One check of a running tree: run a take's preflight, and tell the job's user what has changed.

    python -I -m cw_snapshot.coordinator.node.checks.check STORE JOB

A check gives way to every operation. It holds no lock that refuses one, and ends itself as soon as one
begins: criu can't dump a rank that is connected to us, and the driver may hang when it is asked about a
process whose threads are held.

1. The check locks `.lock.check` beside the job's lock. Then it tests the job's lock, and again every 50 ms.
2. An operation takes the job's lock. Then it waits until `.lock.check` is free, for at most 2 s.
3. A check that sees the job's lock held kills its helpers and exits. The watcher tries again soon.

`take --pid` does not wait, but the check still sees it and exits. A check holds no lock of the node, since an
ordinary user's check runs in that user's cgroups, and can be frozen there.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.checks.watcher import AGAIN_SOON
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.directory import check_lock_path, flocked
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from cw_snapshot.coordinator.records.liveness import lock_is_held
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.findings import Finding, refusal
from cw_snapshot.snapshot.kernel import freezer, procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.preflight.running import after_check, not_checked
from cw_snapshot.snapshot.process.guard import TreeBusyError, check_no_overlap

_T = TypeVar("_T")
_GONE = (procfs.ProcessGoneError, trees.TreeGoneError)


class _PostponedError(Exception):
    """The tree can't be judged now: it is paused or changing, or an operation is working on it."""


class TreeCheck:
    """One check of the tree that a record describes. Its caller must exit afterwards, to end the threads."""

    def __init__(self, store: JobStore, record: JobRecord) -> None:
        self._store = store
        self._record = record
        self._tree = trees.find(record.root_pid)

    def run(self) -> bool:
        """Check the tree, keep the findings, and log the changes. Return whether all findings are settled."""
        self._give_way()
        if self._is_paused():
            raise _PostponedError
        findings = self._preflight()
        if self._is_paused():  # the pause may have caused the findings
            raise _PostponedError
        before = running_findings.read_history(self._record)
        after = after_check(before, findings)
        # The log first: if an operation comes between the two, a line is repeated instead of lost.
        if after.shown != before.shown:
            from cw_snapshot.coordinator.node.checks.job_log import log_changes

            with suppress(TimeoutError):  # nobody reads the container's output
                self._run_in_thread(
                    lambda: log_changes(self._record, before.shown, after.shown), deadlines.STANDBY
                )
        was_pending = not (before.is_settled and after.is_settled)  # equal findings can differ in variant
        if after != before or was_pending:
            running_findings.write_history(self._record, after)
        return after.is_settled

    def _preflight(self) -> list[Finding]:
        def findings() -> list[Finding]:
            # Slow to import, and an operation must not wait for that.
            from cw_snapshot.coordinator.node.checks.preflight import take_findings

            return take_findings(self._store, self._record.id)

        try:
            return self._run_in_thread(findings, deadlines.PLAN)
        except (_PostponedError, TreeBusyError, *_GONE):
            raise
        except CwError as error:
            if error.exit_code is ExitCode.REFUSED:
                return [refusal(error.code, error.message, "; ".join(error.evidence), error.fix)]
            return [not_checked(error.message)]
        except Exception as error:
            log_unexpected(error)
            return [not_checked(f"{type(error).__name__}: {error}")]

    def _run_in_thread(self, work: Callable[[], _T], limit: timedelta) -> _T:
        """Do `work` in another thread, so that this one can give way to an operation at any moment."""
        future: Future[_T] = Future()

        def run() -> None:
            try:
                future.set_result(work())
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        deadline = time.monotonic() + limit.total_seconds()
        while not wait([future], deadlines.POLL.total_seconds()).done:
            self._give_way()
            if time.monotonic() > deadline:
                raise TimeoutError(f"no result within {limit.total_seconds():g} s")
        self._give_way()
        return future.result()

    def _give_way(self) -> None:
        """Raise if an operation is working on the tree."""
        if lock_is_held(self._store.lock_path(self._record.id)):
            raise _PostponedError
        check_no_overlap(self._tree)  # `take --pid` does not hold the job's lock

    def _is_paused(self) -> bool:
        """Return whether somebody has suspended the job. Its ranks could not answer, and our connections
        would stay in their queues.
        """
        pids = [member.pid for member in self._tree.living]
        for pid in pids:
            with suppress(procfs.ProcessGoneError):
                # A process with CUDA or NCCL has several threads. Others are not asked anything.
                if procfs.read_stat(pid).state == "T" and len(procfs.thread_ids(pid)) > 1:
                    return True
        return any(freezer.frozen_groups(pids))


def main(folder: str, job: str) -> None:
    set_up_logging("check")
    raise_descriptor_limit()  # as a take does, whose preflight looks at the limit
    with suppress(OSError):  # we may share the job's memory limit
        Path("/proc/self/oom_score_adj").write_text("1000")
    # For a tree of a cluster's job, `folder` is trees/N. Opened without that number, the store has the right
    # records and locks but not the right index, so a check must not list or save jobs.
    store = JobStore(Path(folder))
    # We take the check's lock and then test the job's lock. An operation does the reverse, so at least one of
    # the two sees the other.
    with flocked(check_lock_path(store.lock_path(job)), fcntl.LOCK_EX, os.O_RDWR | os.O_CREAT):
        status = 1
        try:
            status = 0 if TreeCheck(store, store.running(job)).run() else AGAIN_SOON
        except (_PostponedError, TreeBusyError, *_GONE):
            status = AGAIN_SOON
        except Exception as error:  # the exit below would hide it
            log_unexpected(error)
        finally:
            _kill_helpers()
            os._exit(status)  # the lock must outlast the other threads


def _kill_helpers() -> None:
    """Kill the programs that preflight has started, such as cw-gpu, before an operation may begin."""
    for child in procfs.children(os.getpid()):
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])

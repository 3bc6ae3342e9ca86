"""Takes and restores the ranks of the model job, and stands in for the search for its checkpoints.

A rank runs below a wrapper: a Slurm task's cw-reaper, or a pod's cw-standby. The scheduler's stand-in puts
each into `containers`, by its pid, with the attributes `alive`, `trees`, `offered_tether` and `copy`.
"""

from __future__ import annotations

import json
import signal
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records import outcome_log
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.changes.rule import FilesChangedError, JobGap, TreeFileChanges, no_changes
from cw_snapshot.snapshot.files.later.entries import PostSnapshotEntry
from cw_snapshot.snapshot.files.later.own_checkpoints import OwnCheckpointIsNewerError
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.restore.target import PlaceholderUnusableError
from cw_snapshot.snapshot.runtimes import lookup
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef, decode_commit
from tests.support.simulation import kernel, trees
from tests.support.simulation.containers.standby import containers
from tests.support.simulation.containers.trees import _usable
from tests.support.simulation.job import Cause, job
from tests.support.simulation.replacements import _product, _rebind, _returning, originals
from tests.support.simulation.repository import backend
from tests.support.simulation.scheduler import EPOCH, Process, scheduler
from tests.support.simulation.store import store
from tests.support.simulation.twins import repository
from tests.support.simulation.twins.job import (
    ROWS,
    SCRATCH,
    Attempt,
    CountedStart,
    JobCopy,
    JobFile,
    Memory,
    Rank,
    TrueSnapshot,
)
from tests.support.simulation.twins.plan import Phase, Rows

copies: dict[str, JobCopy] = {}
"""The jobs that the product sees, by their folders."""
failing_takes: set[JobCopy] = set()
failing_restores: set[JobCopy] = set()


@dataclass(frozen=True)
class _RankDump:
    copy: JobCopy
    memory: Memory
    at: float


_dumps: dict[str, _RankDump] = {}
"""By the name of the take's part on a node."""
_restored: dict[str, Attempt] = {}
"""By the restore's operation."""


def _require_thawed(process: Process) -> None:
    if process.stalled:
        raise trees.CriuFailedError(why="a process is suspended, and does not stop")


class TreeTake(trees.TreeTake):
    def __init__(self, tree: SimpleNamespace, **options: Any) -> None:
        super().__init__(tree, **options)
        self.rank: Rank = tree.simulated
        self.container = lookup.of_pid(self.rank.process.pid)

    def stop(self) -> None:
        _require_thawed(self.rank.process)
        super().stop()

    def skeleton(self) -> None:
        super().skeleton()
        copy = self.rank.attempt.copy
        if copy in failing_takes:
            raise trees.CriuFailedError(why="the job has opened something that it can't dump")
        _dumps[self._name] = _RankDump(copy, self.rank.dump(), scheduler.now)

    def metadata(self) -> dict[str, Any]:
        folder = self.rank.attempt.copy.folder
        return super().metadata() | {
            "container": self.container.to_json(),
            "directories": [folder],
            "files": [],
        }


class _LaterFiles:
    """Stands in for `PostSnapshotFiles`. A job's folder is shared, so only the search of tree 0 finds it."""

    unfinished = ()

    def __init__(self, dump: _RankDump) -> None:
        self._copy = dump.copy
        self._taken_at = dump.at
        self._moved: list[str] = []
        self.entries: list[PostSnapshotEntry] = []
        self.moves = self

    def yield_to_checkpoint(self, _skipped: object, after: float, *, only_local: bool) -> None:
        written = {} if only_local else self._copy.checkpoint_times()
        newest = max(written, key=written.__getitem__, default="")
        if newest and written[newest] > max(self._taken_at, after - EPOCH):
            raise OwnCheckpointIsNewerError(path=f"{self._copy.folder}/{newest}")

    def put_back(self) -> list[str]:
        """No seed restores a newer snapshot after an older one, for which alone files would come back."""
        return []

    def search(self, _until: float, *_: object, only_local: bool) -> None:
        copy = self._copy
        self.entries = [
            PostSnapshotEntry(
                f"{copy.folder}/{name}", EPOCH + copy.files[name].created_at, 0, is_checkpoint=True
            )
            for name in ([] if only_local else copy.files_after(self._taken_at))
        ]

    def set_aside(self, _other_jobs: object) -> list[str]:
        if self.entries:
            self._moved = self._copy.files_after(self._taken_at)
            self._copy.rewind(self._taken_at)
        return [f"set {name} aside" for name in self._moved]

    def inodes_aside(self, *, only_local: bool) -> list[int]:
        """No keeper runs here, so a checkpoint returns only for a start from the top."""
        return []

    def finish(self, *, job_runs: bool) -> list[str]:
        if not job_runs:
            self._copy.files |= {name: self._copy.set_aside.pop(name) for name in self._moved}
        self._moved = []
        return []


class _CheckpointMoves:
    def __init__(self, _job: str, working: Sequence[str], *_: object) -> None:
        self._copy = copies[working[0]]

    def put_back(self) -> list[str]:
        return [f"put {name} back, which a restore had set aside" for name in self._copy.put_back()]


class TreeRestore(trees.TreeRestore):
    def __init__(self, metadata: Mapping[str, Any], *, into: Placeholder, **options: Any) -> None:
        super().__init__(metadata, **options)
        self._dump = _dumps[metadata["dump"]]
        self._into = into
        self._gap: JobGap = options["setting"].gap
        _usable(into)
        self._dump.copy.reach(Phase.RESTORE)
        self._dump.copy.before_restore()

    @property
    def _changed_rows(self) -> JobFile | None:
        copy = self._dump.copy
        return None if copy.rows == self._dump.memory.rows else copy.files[ROWS]

    def plan(self, *options: object) -> tuple[list[Finding], list[object]]:
        planned = super().plan(*options)
        copy = self._dump.copy
        rows = self._changed_rows
        if rows and copy.kind.rows is Rows.OPEN:
            is_jobs_change = EPOCH + rows.written_at <= self._gap.ended_at
            if not (is_jobs_change and rows.content.startswith(self._dump.memory.rows)):
                raise FilesChangedError(evidence=[f"{copy.folder}/{ROWS}: it can't be put back"])
        return planned

    def file_changes(self) -> TreeFileChanges:
        """Report the file of results as the real comparison would, by the restore's own times."""
        copy = self._dump.copy
        path = f"{copy.folder}/{ROWS}"
        rows = self._changed_rows
        report: TreeFileChanges = {**no_changes(), "places": [copy.folder]}
        if not rows:
            return report
        if self._number == 0:
            has_run_on = self._gap.has_lost_work or copy.kind.has_handler
            in_queue = not has_run_on and self._gap.is_in_queue(EPOCH + rows.written_at, is_local=False)
            change = {"path": path, "what": "the file was changed", "folder": copy.folder, "inode": 1}
            report["changes"] = [{**change, "in_queue": in_queue}]
        # Only the last rank has it open, so with two ranks the first takes it for a closed file.
        if copy.kind.rows is Rows.OPEN and self._number == copy.kind.ranks - 1:
            report |= {"handled": {path: 1}, "put_back": [path]}
        return report

    def later_files(self, *_: object) -> _LaterFiles:
        return _LaterFiles(self._dump)

    def prepare(self, *_: object) -> None:
        for attempt in self._dump.copy.attempts:
            if attempt.runs:
                scheduler.fail(f"P10 twice: a restore rewinds the job's files while {attempt} runs")
        for attempt in self._dump.copy.lone_servers:
            if any(rank in containers[self._into.pid].trees for rank in attempt.living()):
                scheduler.fail("P10 twice: a restore begins beside the server that has started afresh")
        self._dump.copy.write(SCRATCH, "")
        rows = self._changed_rows
        if rows and self._dump.copy.kind.rows is Rows.OPEN:
            self._dump.copy.files[ROWS] = replace(
                rows, content=self._dump.memory.rows, written_at=self._dump.at
            )

    def skeleton(self) -> None:
        trees._work("enter the container", None, 0.05)
        wrapper = _usable(self._into)
        _require_thawed(scheduler.processes[self._into.pid])
        tether = wrapper.offered_tether
        if tether is None:
            raise PlaceholderUnusableError(pid=self._into.pid, why="fetching its descriptors failed")
        dump = self._dump
        if self._operation not in _restored:
            _restored[self._operation] = Attempt(dump.copy, deepcopy(dump.memory), dump.at)
        attempt = _restored[self._operation]
        attempt.memory.has_signal |= dump.memory.has_signal

        status = self._files[1]
        rank = Rank(attempt, self._number, scheduler.process.machine, status)
        self._simulated = rank
        self.launched = rank.launched
        wrapper.trees.append(rank)
        trees._when_the_worker_dies(lambda: rank.released or self.abort())
        tether.descriptors += 1
        tether.put(b"begin")
        tether.on_hangup.append(lambda: rank.end(Cause.SIGNAL, -signal.SIGKILL))

        def report_end() -> None:
            if status.exists():
                tether.put("exit {exit_code} {signal}".format(**json.loads(status.read_text())).encode())
            tether.close()

        rank.process.at_exit.append(report_end)
        trees._work("skeleton", rank, 0.5)
        _require_thawed(rank.process)
        if dump.copy in failing_restores:
            dump.copy.failed_restores.append(scheduler.now)
            raise trees.CriuFailedError(why="this node can't rebuild the tree")


def _catches(pid: int, _signal: int) -> bool:
    kernel.read_stat(pid)
    return pid in job.trees and job.trees[pid].attempt.has_handler


def note_commits(opened: Repository) -> None:
    """From now on, add each snapshot that is committed to the truth about its job."""

    def on_put(name: str, data: bytes) -> None:
        if not name.startswith(layout.SNAPSHOTS):
            return
        ref = SnapshotRef(*name.split("/")[-2:])
        first_tree = decode_commit(data, ref, opened.cipher).nodes[0]
        dump = _dumps[backend.manifest(first_tree.digest)["dump"]]
        dump.copy.ids.add(ref.job)
        if dump.memory.is_lone_server:
            return
        is_regular = scheduler.process.role == "take" and "--stop" not in scheduler.process.argv
        dump.copy.snapshots.append(
            TrueSnapshot(dump.memory.step, dump.at, scheduler.now - dump.at, is_regular, dump.memory)
        )
        scheduler.note(
            f"{ref.snapshot} of {dump.copy.name} is committed, at step {dump.memory.step}", "repository"
        )

    backend.on_put = on_put


def note_counts() -> None:
    """From now on, tell each job of the starts from the top that the product counts for it."""
    seen: set[str] = set()

    def on_put(key: str, document: Mapping[str, Any]) -> None:
        if not key.startswith(outcome_log.FOLDER) or key in seen:
            return
        seen.add(key)
        scheduler.note(f"{document['job']}: {document['outcome']} ({document['cause']})", "counted")
        for copy in copies.values():
            if document["job"] in copy.ids and document["outcome"] == JobOutcome.STARTED_ANEW:
                copy.counted_starts.append(CountedStart(scheduler.now, OutcomeCause(document["cause"])))

    store.on_put = on_put


def replace_trees() -> None:
    """Call this after any other replacement, and before the first process starts."""
    stand_ins = {
        "snapshot.kernel.procfs:catches": _catches,
        "snapshot.restore.user_restore:restore_class_for": _returning(TreeRestore),
        "snapshot.files.later.moves:CheckpointMoves": _CheckpointMoves,
        "snapshot.files.later.rewinds:RewoundFiles": _returning(SimpleNamespace(give_back=list)),
        "coordinator.node.jobs.set_aside:working_folder": lambda pid: containers[pid].copy.folder,
        "coordinator.node.jobs.set_aside:put_back_in_container": lambda _job, pid, *_: _CheckpointMoves(
            "", [containers[pid].copy.folder]
        ).put_back(),
        "coordinator.node.phases.upload:tree_writer": repository.Writer,
        "coordinator.node.phases.upload:TreeUpload": repository.Upload,
        "coordinator.records.jobs.lost_work:note": originals["coordinator.records.jobs.lost_work:note"],
    }
    _rebind({_product(path): stand_in for path, stand_in in stand_ins.items()})
    _product("coordinator.node.phases.take:TakeParticipant")._kind = TreeTake

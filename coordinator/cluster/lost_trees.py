"""Determines which trees a job has lost, and which snapshots it can be restored from. Pure.

Invariant: every node on which a tree of the job may run either answers, so that the tree can be killed, or is
listed as a suspect (unreachable, and perhaps still running it). No new incarnation begins until each suspect
is proven dead.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, Literal

from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, first_start_of
from cw_snapshot.coordinator.records.owners import owner_of, owner_of_commit
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of

if TYPE_CHECKING:
    from cw_snapshot.storage.format.commit import Commit


@dataclass(frozen=True, slots=True)
class TreeRecord:
    """What a node's agent reports about one tree of a job that runs or ran there."""

    node: str
    tree: int
    incarnation: int
    state: str
    """The tree's state: `running`, `ended` (with an exit status), or `lost` (gone without one, as after a
    reboot).
    """
    exit_code: int | None = None
    started: str = ""
    restored_from: str = ""
    quiet_for: float | None = None
    """Seconds since the tree last wrote to its log."""

    @property
    def runs(self) -> bool:
        return self.state == "running"

    @property
    def identity(self) -> tuple[str, int, int, str]:
        return self.node, self.tree, self.incarnation, self.started


@dataclass(frozen=True, slots=True)
class JobLoss:
    """The trees that a job has lost, according to a survey of its nodes."""

    job: ClusterJob
    trees: list[int]
    """The numbers of the trees that are gone, unreachable or on a node declared broken (`recover --broken`).
    Empty if all run, or if the job has ended by itself.
    """
    suspects: list[str]
    """The unreachable nodes on which a tree may still run."""

    @property
    def nodes(self) -> list[str]:
        return list(dict.fromkeys(self.job.nodes[tree] for tree in self.trees))


def assess_loss(
    job: ClusterJob,
    seen: Sequence[TreeRecord],
    awake: Collection[str],
    others: Collection[str] = (),
    broken: Collection[str] = (),
) -> JobLoss:
    """Determine which trees a job has lost, by comparing its record with what the nodes report.

    :param awake: the nodes that have answered.
    :param others: nodes on which the job may be although its record does not say so.
    :param broken: nodes whose trees count as lost even if they run.
    """
    own = {one.tree: one for one in _current_trees(job, seen)}
    ends = {one.exit_code for one in own.values()}
    if job.stopped or job.stop_asked or ends == {0}:
        return JobLoss(job, [], [])
    lost = [t for t, node in enumerate(job.nodes) if t not in own or own[t].state == "lost" or node in broken]
    if not lost and ends - {None, 0}:  # a restart or recovery has failed, or was cut off
        lost = [tree for tree, node in enumerate(job.nodes) if node in job.leaving]
    awake = set(awake)
    return JobLoss(job, lost, [node for node in dict.fromkeys([*job.nodes, *others]) if node not in awake])


def loss_causes(
    loss: JobLoss, seen: Sequence[TreeRecord], awake: Collection[str], broken: Collection[str] = ()
) -> dict[str, str]:
    """Return, for each node with a lost tree and each suspect, why: a key of `wording.LOSS_CAUSES`.

    A restore writes the job's record before its trees. If it is cut off, healthy nodes lack their trees.
    """
    job, answered = loss.job, set(awake)
    own = {one.node: one for one in _current_trees(job, seen)}
    never_ran = bool(job.restored_from) and not any(one.runs for one in own.values())

    def cause(node: str) -> str:
        if node not in answered:
            return "silent"
        if node in broken:
            return "broken"
        gone = own[node].state == "lost" if node in own else not never_ran
        return "vanished" if gone else "unfinished"

    return {node: cause(node) for node in loss.nodes or loss.suspects}


def state_without_loss(job: ClusterJob, seen: Sequence[TreeRecord]) -> tuple[str, dict[str, int]]:
    """For a job that has lost no tree, return whether it is `running`, `stopped`, `finished` or `failed`, and
    the exit status on each node where it has failed.
    """
    if job.stopped or job.stop_asked:
        return "stopped", {}
    own = _current_trees(job, seen)
    if failed := {one.node: one.exit_code for one in own if one.exit_code}:
        return "failed", failed
    return "running" if any(one.runs for one in own) else "finished", {}


def unreachable_trees(loss: JobLoss, leased: Collection[str]) -> list[int]:
    """Return the numbers of the trees that may be running on an unreachable node. Their leases must expire
    before the job is restored.

    :param leased: the unreachable nodes whose only proof of death is the end of the lease. If one of them is
        not in the job's record, any tree might be there, so all are returned.
    """
    strangers = [node for node in leased if node not in loss.job.nodes]
    return [tree for tree, node in enumerate(loss.job.nodes) if strangers or node in loss.suspects]


def _in_place(record: TreeRecord, job: ClusterJob) -> bool:
    return job.nodes[record.tree : record.tree + 1] == [record.node]


def _current_trees(job: ClusterJob, seen: Sequence[TreeRecord]) -> list[TreeRecord]:
    """Return those of the nodes' tree records that belong to the job as it is now: they are on the node that
    the job's record names for that tree, and not of an earlier incarnation.
    """
    return [one for one in seen if _in_place(one, job) and one.incarnation >= job.incarnation]


def _restored_since(record: TreeRecord, job: ClusterJob) -> bool:
    return (
        bool(record.restored_from) and record.incarnation > job.incarnation and record.started >= job.started
    )


def is_outdated(job: ClusterJob, seen: Sequence[TreeRecord]) -> bool:
    """Return whether this machine's record of a job is out of date: the trees that the nodes report (`seen`)
    show that a command on another machine has since migrated, restored or restarted it.
    """
    return any(
        (one.runs and not _in_place(one, job) and one not in stale_trees(job, [one]))
        or _restored_since(one, job)
        for one in seen
    )


def stale_trees(job: ClusterJob, seen: Sequence[TreeRecord]) -> list[TreeRecord]:
    """Return the trees of earlier incarnations that still run, on nodes that were wrongly assumed dead."""
    return [
        one for one in seen if one.runs and one.incarnation < job.incarnation and one.started < job.started
    ]


def orphaned_trees(job: ClusterJob, seen: Sequence[TreeRecord]) -> list[TreeRecord]:
    """Return the trees that still run although another tree of their incarnation has failed or was killed."""
    own = _current_trees(job, seen)
    return [one for one in own if one.runs] if any(one.exit_code for one in own) else []


def reconstruct_job(newest: Commit, seen: Sequence[TreeRecord]) -> ClusterJob:
    """Rebuild a job's record from its newest snapshot and the nodes' records.

    A tree that no node reports keeps the node that it had in the snapshot.
    """
    recorded = summary_of(newest)["cluster_job"]
    known = {part.name for part in fields(ClusterJob)}
    values: Mapping[str, Any] = recorded
    job = ClusterJob(**{name: value for name, value in values.items() if name in known})
    taken = newest.created.isoformat(timespec="seconds")
    later = [s for s in seen if _restored_since(s, job) or (not s.restored_from and s.started > taken)]
    if last := max(later, key=lambda one: (one.started, one.incarnation), default=None):
        job = replace(
            job, incarnation=last.incarnation, started=last.started, restored_from=last.restored_from
        )
    # A migration leaves a record on its source, so the most recently active one counts.
    ranked = sorted(seen, key=lambda one: (one.runs, -(one.quiet_for or 0)))
    # An earlier run under this id has left records too, with any number if another machine started it.
    own = [one for one in ranked if one.runs or one.started >= recorded["started"]]
    found = {one.tree: one.node for one in own if one.incarnation >= job.incarnation}
    return replace(job, nodes=[found.get(tree, node) for tree, node in enumerate(job.nodes)], leaving=[])


def lineage(job: ClusterJob, commits: Sequence[Commit]) -> list[Commit]:
    """Return the snapshots that a job may be recovered from, newest first: those taken of its current
    incarnation, and of the incarnations that it descends from through restores.

    That excludes the snapshots of an earlier job with the same id, and those that were abandoned by restoring
    an older one.
    """
    left = [c for c in commits if len(c.nodes) == len(job.nodes) and owner_of_commit(c) == owner_of(job)]
    left = [commit for commit in left if kind_of(commit) is EntryKind.SNAPSHOT]
    found: list[Commit] = []
    identity, origin = (job.incarnation, job.started), job.restored_from
    while True:
        found += [commit for commit in left if _identity(commit) == identity]
        left = [commit for commit in left if commit.incarnation < identity[0]]
        if all(commit.snapshot != origin for commit in left):
            left = [commit for commit in left if _may_precede(commit, origin, job.first_started)]
        if not (origin and left):
            return found
        # If its origin is gone, the newest before it is the best guess.
        left = left[next((at for at, commit in enumerate(left) if commit.snapshot == origin), 0) :]
        identity, origin = _identity(left[0]), _job_field(left[0], "restored_from")


def is_later(snapshot: str, commit: Commit) -> bool:
    """Return whether a snapshot, known only by its id, was taken after the snapshot that `commit`
    describes.
    """
    seen = snapshot in (commit.snapshot, *commit.before)
    return not seen and snapshot.partition("-")[0] >= commit.snapshot.partition("-")[0]


def _may_precede(commit: Commit, origin: str, run: str) -> bool:
    """Return whether the snapshot that `commit` describes may be an ancestor of the snapshot with the id
    `origin`.

    It must not be newer, and must be of the same job rather than an earlier one with that id: `run` is when
    the job was first started. A commit lists only the last few snapshots before it, so the timestamps in the
    snapshot ids are compared too.
    """
    later = origin in commit.before or commit.snapshot.partition("-")[0] > origin.partition("-")[0]
    return not later and run in ("", first_start_of(summary_of(commit).get("cluster_job") or {}))


def _identity(commit: Commit) -> tuple[int, str]:
    return commit.incarnation, _job_field(commit, "started")


def _job_field(commit: Commit, field: Literal["started", "restored_from"]) -> str:
    return str((summary_of(commit).get("cluster_job") or {}).get(field, ""))

"""What a take uses of the job's previous snapshot, so that it uploads no chunk twice."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.dataplane.dedup.groups import choose_groups
from cw_snapshot.coordinator.operations.executor import Executor
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.protocol.messages.take import PreviousTree
from cw_snapshot.storage.catalog.kinds import EntryKind, require_kind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, groups_of
from cw_snapshot.storage.write.known_chunks import previous_commit, tree_of


def previous_snapshot(request: TakeRequest, executor: Executor, repository: Repository) -> Commit | None:
    """Return the snapshot with which the job has most in common: its latest, or the one that it has since
    been restored from.

    :raises WrongKindError: the job's id is the name of checkpoints or weights.
    """
    last_commit = previous_commit(repository, request.job)
    if last_commit:
        require_kind(last_commit, EntryKind.SNAPSHOT)
    incarnation, restored_from = executor.origin(request)
    if not last_commit or not restored_from:
        return last_commit
    # If this incarnation has not been taken yet, its memory is closest to the snapshot that it came from.
    if last_commit.incarnation != incarnation and restored_from != last_commit.snapshot:
        return previous_commit(repository, request.job, restored_from)
    return last_commit


def deduplication_groups(executor: Executor, last_commit: Commit | None) -> list[list[int]]:
    """Return the groups of trees that settle among themselves who uploads a chunk that several have.

    A job on one machine has one tree, and no group.
    """
    if not executor.in_cluster:
        return []
    if last_commit is None:
        return choose_groups(len(executor.nodes))
    return choose_groups(
        len(executor.nodes), summary_of(last_commit).get("samples", []), groups_of(last_commit.nodes)
    )


def previous_trees(
    last_commit: Commit | None, trees: int, groups: Sequence[Sequence[int]]
) -> list[PreviousTree | None]:
    numbers = {tree: number for number, group in enumerate(groups) for tree in group}
    return [_previous_tree(last_commit, tree, numbers.get(tree)) for tree in range(trees)]


def _previous_tree(last_commit: Commit | None, tree: int, group_number: int | None) -> PreviousTree | None:
    ref = tree_of(last_commit, tree)
    if ref is None:
        return None
    return {
        "manifest": ref.digest,
        "size": ref.size,
        "locations": ref.locations,
        "peers": list(ref.peers),
        "folders": None if ref.folders is None else sorted(ref.folders),
        "group_number": group_number,
    }

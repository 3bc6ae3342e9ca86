"""Asks nodes whether a snapshot fits their files, while the job's surviving trees still run."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from cw_snapshot.coordinator.cluster.agents import Cluster, ask_each
from cw_snapshot.coordinator.dataplane.manifests import metadata_of_trees
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.restore import CHECK_FILES, FileCheckQuestion
from cw_snapshot.coordinator.protocol.messages.summary import records_of, summary_of
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

_log = logging.getLogger(__name__)
_NOT_NEEDED = ("sockets", "tuning", "processes")
"""The largest parts of a tree's metadata."""


def refused_files(
    commit: Commit,
    repository: Repository,
    cluster: Cluster,
    places: Sequence[tuple[str, int]],
    choices: Sequence[FilePolicy],
    *,
    trust: bool,
) -> list[str]:
    """Return a line for each file at which a restore would be refused.

    What can't be asked counts as no refusal. The restore checks everything again, and the job must not stay
    down for an old agent.

    :param places: the node of each tree, and the pid of a waiting container's standby, or 0.
    :param choices: the values of `--files` that the restore may have.
    """
    trees = []
    with dropping(CwError):  # the restore passes over a damaged snapshot
        trees = metadata_of_trees(repository, commit)
    records = [record or {} for record in records_of(summary_of(commit))]
    questions = {
        tree: FileCheckQuestion(
            job=commit.job,
            tree=tree,
            metadata={key: value for key, value in metadata.items() if key not in _NOT_NEEDED},
            user=records[tree].get("user", ""),
            log=records[tree].get("log", ""),
            uid=metadata["processes"][0].get("uid", 0),
            files=[choice.for_open_files.value for choice in choices],
            trust=trust,
            standby=places[tree][1],
        )
        for tree, metadata in enumerate(trees[: min(len(places), len(records))])
        if metadata.get("files")
    }
    if not questions:
        return []
    with cluster.connect([node for node, _ in places]) as clients:
        asked = {tree: (clients[places[tree][0]], question) for tree, question in questions.items()}
        answers = ask_each(CHECK_FILES, asked, deadlines.GIVE_UP, only_reads=True)
    lines = []
    unchecked = []
    for tree, answer in answers.items():
        if isinstance(answer, CwError):
            unchecked.append(answer.message)
        else:
            lines += [f"{places[tree][0]}: {line}" for line in answer["refused"]]
    for why in merge_lines(unchecked):
        _log.info("files are not checked before the restore: %s", why)
    return lines

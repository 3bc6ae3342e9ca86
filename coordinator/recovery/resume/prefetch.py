"""Has a job's new nodes fetch its newest snapshot while the job's script or pod is still starting.

Invariant: a prefetch is only a guess, at the snapshot and at the nodes. No restore and no start depends on
it, and a wrong guess costs only its requests.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.config.open_repository import repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.prefetch import (
    DROP_PREFETCH,
    LONGEST_PREFETCH,
    START_PREFETCH,
    PrefetchedTree,
    PrefetchName,
    PrefetchQuestion,
)
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer, Topic
from cw_snapshot.coordinator.recovery.resume.cached import own_snapshots
from cw_snapshot.errors import CwError
from cw_snapshot.storage.format.commit import Commit

_log = logging.getLogger(__name__)
_POLL_SECONDS = 0.5
_Question = TypeVar("_Question", bound=PrefetchName)


@dataclass(frozen=True, slots=True)
class PrefetchOrder:
    job: str
    owner: str
    is_left_out: Callable[[Commit], bool]
    """Whether a snapshot is one that the restore would pass over."""
    place: Callable[[Commit], Mapping[int, str]]
    """Returns the new node of each tree that is to be fetched, by the tree's number."""
    memory_bytes: int
    """What the scheduler has set aside for the job on each node."""


def in_order_of_nodes(commit: Commit, nodes: Sequence[str]) -> dict[int, str]:
    """Place the trees of the snapshot's first node on the first of `nodes`, and so on."""
    former_nodes = dict.fromkeys(tree.node for tree in commit.nodes)
    successors = dict(zip(former_nodes, nodes, strict=False))
    return {
        number: successors[tree.node] for number, tree in enumerate(commit.nodes) if tree.node in successors
    }


def prefetch_while(is_wanted: Callable[[], bool], order: PrefetchOrder, settings: Settings) -> None:
    """Start the nodes' fetchers, and have them drop their packs once `is_wanted` returns False.

    :param is_wanted: is to stay True until the restore has ended, or the job starts from the top.
    :raises CwError: the snapshots can't be listed.
    """
    assert settings.cluster is not None
    cluster = Cluster.load(settings.cluster)
    name = PrefetchName(job=order.job, token=runtime.token_hex(8))
    questions = _questions(name, order, settings, cluster)
    if not (questions and is_wanted()):
        return
    _log.info("%s: %d nodes fetch its snapshot ahead", order.job, len(questions))
    give_up_at = runtime.monotonic() + LONGEST_PREFETCH
    try:
        _tell(cluster, START_PREFETCH, questions)
        while runtime.monotonic() < give_up_at:
            with dropping(CwError):  # the cluster's store may be away for a moment
                if not is_wanted():
                    return
            runtime.sleep(_POLL_SECONDS)
    finally:
        _tell(cluster, DROP_PREFETCH, dict.fromkeys(questions, name))


def _questions(
    name: PrefetchName, order: PrefetchOrder, settings: Settings, cluster: Cluster
) -> dict[str, PrefetchQuestion]:
    questions: dict[str, PrefetchQuestion] = {}
    unasked = () if settings.cache_size else set(cluster.nodes)
    with own_snapshots(settings, order.job, order.owner, unasked) as sources:
        commits = (snapshot.commit for snapshot in sources.snapshots)
        commit = next((commit for commit in commits if not order.is_left_out(commit)), None)
        if commit is None:
            return {}
        key = (sources.repository.config.master or b"").hex()
        for number, node in order.place(commit).items():
            ref = commit.nodes[number].ref
            caches = sources.repository.cache_locations(commit.snapshot, ref).to_json()
            question = PrefetchQuestion(
                **name, url=repository_url(settings), key=key, trees=[], memory_bytes=order.memory_bytes
            )
            tree = PrefetchedTree(manifest=ref.digest, size=ref.size, peers=list(ref.peers), caches=caches)
            questions.setdefault(node, question)["trees"].append(tree)
    return {node: question for node, question in questions.items() if node in cluster.nodes}


def _tell(cluster: Cluster, topic: Topic[_Question, NoAnswer], questions: Mapping[str, _Question]) -> None:
    with cluster.connect(list(questions)) as clients:
        addressed = {node: (client, questions[node]) for node, client in clients.items()}
        answers = ask_each(topic, addressed, CALL_TIMEOUT, only_reads=True)
    errors = [answer for answer in answers.values() if isinstance(answer, CwError)]
    if errors:
        _log.info("%s has failed on %d nodes, such as: %s", topic, len(errors), errors[0].message)

"""Wait for a multi-node job to end."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TypedDict

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.jobs import current_tree_states, is_stable, record_end
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.errors import CwError, ExitCode

_POLL = timedelta(seconds=1)
_NAMES = {
    wire.JobFacts.ENDED: "ended",
    wire.JobFacts.LOST: "lost",
    wire.JobFacts.UNKNOWN: "unknown",
    wire.JobFacts.RUNNING: "running",
}


class _EndedTreeJson(TypedDict):
    tree: int
    node: str
    state: str
    exit_code: int
    signal: int


class EndedJobJson(TypedDict):
    id: str
    incarnation: int
    exit_code: int
    trees: list[_EndedTreeJson]


@dataclass(frozen=True, slots=True)
class EndedJob:
    """A job whose trees have all ended."""

    job: ClusterJob
    facts: Mapping[int, wire.JobFacts]

    @property
    def exit_code(self) -> int:
        """The highest exit status of any tree; 1 if a tree was killed together with its cw-init and so has
        none.
        """
        if any(tree_facts.state != wire.JobFacts.ENDED for tree_facts in self.facts.values()):
            return int(ExitCode.INTERNAL)
        return max((tree_facts.exit_code for tree_facts in self.facts.values()), default=0)

    def to_json(self) -> EndedJobJson:
        trees: list[_EndedTreeJson] = [
            {
                "tree": tree,
                "node": self.job.nodes[tree],
                "state": _NAMES[tree_facts.state],
                "exit_code": tree_facts.exit_code,
                "signal": tree_facts.signal,
            }
            for tree, tree_facts in sorted(self.facts.items())
        ]
        return {
            "id": self.job.id,
            "incarnation": self.job.incarnation,
            "exit_code": self.exit_code,
            "trees": trees,
        }


def wait(
    jobs: ClusterJobStore,
    job: ClusterJob,
    cluster: Cluster,
    tell: Callable[[str], None],
    poll: timedelta = _POLL,
) -> EndedJob:
    """Wait until no tree of a job is running, even in an incarnation that starts meanwhile.

    Also waits for unreachable nodes, which may still run the job.

    :param tell: receives one notice for each unreachable node.
    """
    silent: set[str] = set()
    while True:
        job, trees = current_tree_states(jobs, jobs.find(job.id) or job, cluster)
        facts: dict[int, wire.JobFacts] = {}
        for tree, answer in trees.items():
            if not isinstance(answer, CwError):
                facts[tree] = answer
                silent.discard(job.nodes[tree])
            elif job.nodes[tree] not in silent:
                silent.add(job.nodes[tree])
                tell(f"{answer.message}; waiting for it")
        all_have_ended = sum(
            tree_facts.state != wire.JobFacts.RUNNING for tree_facts in facts.values()
        ) == len(job.nodes)
        if all_have_ended and is_stable(jobs, job, trees, cluster):
            return EndedJob(record_end(jobs, job, trees), facts)
        runtime.sleep(poll.total_seconds())

"""Find the containers into which a migration can move a job's trees."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.jobs import describe_nodes_patiently
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.errors import CwError, ExitCode


class OtherSlurmJobError(CwError):
    """Job {job} runs in Slurm job {own}, so it can't use a container of Slurm job {other}, which has its own
    time limit, output and `scancel`. The job was not touched.

    Fix: start spares in the job's own allocation (docs/reference/recipes.md).
    """

    code = "other-slurm-job"
    exit_code = ExitCode.REFUSED


def standbys_in(answers: Mapping[str, wire.NodeFacts | CwError]) -> list[Standby]:
    """Return the waiting standbys that nodes have named in their answers to `Describe`."""
    standbys = []
    for answer in answers.values():
        if not isinstance(answer, CwError):
            standbys += [Standby.from_json(json.loads(text)) for text in answer.standbys]
    return standbys


def waiting_standbys(job: str, cluster: Cluster, nodes: Iterable[str] | None = None) -> list[Standby]:
    """Return a job's waiting standbys on `nodes`, or on all. A node that does not answer has none."""
    answers, _ = describe_nodes_patiently(job, cluster if nodes is None else cluster.only(nodes))
    return standbys_in(answers)


def destinations_for(standbys: Iterable[Standby], tree: int, owner: str) -> list[Standby]:
    """Return the standbys that may receive a tree of `owner`'s job: first those of its rank, then spares."""
    of_owner = (standby for standby in standbys if standby.target.owner == owner)
    destinations = (standby for standby in of_owner if standby.spare or standby.tree == tree)
    # A spare's number is higher than that of any tree, so spares sort last.
    return sorted(destinations, key=lambda standby: (standby.tree, standby.node))

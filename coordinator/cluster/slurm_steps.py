"""Asks the agents for the tasks of Slurm's steps. A `WrappedTask` is one that runs behind our cw-task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import accumulate
from typing import TypeVar

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.versions import other_versions
from cw_snapshot.coordinator.protocol.messages import slurm as slurm_messages
from cw_snapshot.coordinator.protocol.messages.slurm import (
    SLURM_TASKS,
    SlurmTasksQuestion,
    StepOnNode,
    UnwrappedTasks,
    WrappedTask,
)
from cw_snapshot.coordinator.protocol.messages.topics import Topic
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.slurm.record_parts import numbers_in
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.errors import CwError
from cw_snapshot.errors.versions import versions_text

_Answer = TypeVar("_Answer", bound=Mapping[str, object])
ANSWER_TIME = timedelta(seconds=5)
"""Short, because a dead node must not use up the grace time of other jobs."""


@dataclass(slots=True)
class StepSurvey:
    """The tasks of one step by rank, each with its node."""

    placed: list[tuple[str, WrappedTask]] = field(default_factory=list)
    silent: list[str] = field(default_factory=list)
    """The nodes that have not described the step in time, or have no agent."""
    reason: UnprotectedReason | None = None
    """Why the step can't be snapshotted and resumed, if a node has found a reason."""
    other_versions: dict[str, str] = field(default_factory=dict)
    """Those of the `silent` nodes that are up, and refuse our version. Each has its own version."""
    logs: dict[str, int] = field(default_factory=dict)
    """As `StepOnNode.logs`."""
    shell_variables: Mapping[str, str] | None = None
    """The `each_variable` with which its batch script has started, if the adoption knows that."""
    unwrapped: StepSurvey | None = None
    """What its nodes would say if the plugin had wrapped it; None unless it has left it alone."""
    unknown: set[str] = field(default_factory=set)
    """In such a survey, as `UnwrappedTasks.unknown`."""
    members: list[StepSurvey] = field(default_factory=list)
    """For a gang, the survey of each of its steps."""

    @classmethod
    def of_gang(cls, members: Sequence[StepSurvey]) -> StepSurvey:
        """Return the survey of one step whose ranks are the tasks of these, in order."""
        if len(members) == 1:
            return members[0]
        gang = cls(members=list(members))
        # A member without tasks leaves a gap, so that the gang is not complete.
        sizes = [member.tasks[0]["size"] if member.placed else 1 for member in members]
        for member, first_rank in zip(members, accumulate(sizes, initial=0), strict=False):
            for node, task in member.placed:
                gang.placed.append((node, {**task, "rank": first_rank + task["rank"], "size": sum(sizes)}))
            gang.silent += [node for node in member.silent if node not in gang.silent]
            gang.reason = gang.reason or member.reason
            gang.other_versions |= member.other_versions
            gang.logs |= member.logs
        return gang

    @property
    def singles(self) -> list[StepSurvey]:
        return self.members or [self]

    def tasks_by_node(self) -> dict[str, list[WrappedTask]]:
        by_node: dict[str, list[WrappedTask]] = {}
        for node, task in self.placed:
            by_node.setdefault(node, []).append(task)
        return by_node

    def add(self, node: str, answer: StepOnNode | UnwrappedTasks) -> None:
        self.placed += [(node, task) for task in answer["tasks"]]
        if answer["reason"] == "no-agent":
            self.silent.append(node)
        elif answer["reason"]:
            self.reason = self.reason or UnprotectedReason(answer["reason"], answer["evidence"])

    @property
    def if_wrapped(self) -> StepSurvey:
        """Return the survey that a step would have under protection."""
        is_left_alone = self.reason and self.reason.code in ("no-plugin", "container")
        return replace(self.unwrapped, silent=self.silent) if self.unwrapped and is_left_alone else self

    @property
    def why_silent(self) -> str:
        """Return a clause that says what is wrong with the `silent` nodes."""
        if self.other_versions:
            return f"{versions_text(self.other_versions)}, and not {this_build().version}"
        return f"the agent of {compress(self.silent)} does not answer"

    @property
    def tasks(self) -> list[WrappedTask]:
        return [task for _, task in self.placed]

    @property
    def nodes(self) -> list[str]:
        return [node for node, _ in self.placed]

    @property
    def is_complete(self) -> bool:
        size = len(self.placed)
        return size > 0 and all(
            (task["rank"], task["size"]) == (rank, size) for rank, task in enumerate(self.tasks)
        )

    @property
    def has_exited(self) -> bool:
        return not self.silent and all(task["state"] == "exited" for task in self.tasks)

    @property
    def withholds_exits(self) -> bool:
        """Whether all wrappers can hide an exit from Slurm. Those of release c2abaf65 can't."""
        return all(task["withholds_exit"] for task in self.tasks)

    @property
    def layout(self) -> str:
        """Return a digest of which tasks share a node."""
        first_ranks: dict[str, int] = {}
        # Each node is represented by its lowest rank, so that the digest does not depend on the nodes' names.
        for rank, node in enumerate(self.nodes):
            first_ranks.setdefault(node, rank)
        return digest(str([first_ranks[node] for node in self.nodes]))


def _ask_nodes(
    topic: Topic[SlurmTasksQuestion, _Answer],
    cluster: Cluster,
    steps: Mapping[str, tuple[int, Sequence[str]]],
) -> tuple[dict[str, SlurmTasksQuestion], Mapping[str, _Answer | CwError]]:
    """Return each node's question, and the answers of the nodes that have an agent."""
    questions: dict[str, SlurmTasksQuestion] = {}
    for name, (uid, nodes) in steps.items():
        for node in nodes:
            questions.setdefault(node, {"steps": {}})["steps"][name] = uid
    with cluster.connect([node for node in questions if node in cluster.nodes]) as clients:
        addressed_questions = {node: (client, questions[node]) for node, client in clients.items()}
        return questions, ask_each(topic, addressed_questions, ANSWER_TIME, only_reads=True)


@dataclass(slots=True)
class StepLinks:
    """What a step has in common with other processes, on all its nodes (`LinksOnNode`)."""

    connections: set[str] = field(default_factory=set)
    local: dict[str, str] = field(default_factory=dict)
    listens: bool = False
    is_called: bool = False
    """Whether a connection to one of its ports has just closed, as after a short HTTP call."""
    is_refused: bool = False
    programs: set[int] = field(default_factory=set)
    is_whole: bool = True
    """Whether all nodes have answered."""


def links_of_steps(cluster: Cluster, steps: Mapping[str, tuple[int, Sequence[str]]]) -> dict[str, StepLinks]:
    """Return the links of each step, as far as its nodes answer. See `survey_steps`; no name is a gang's."""
    answers = _ask_nodes(slurm_messages.SLURM_CONNECTIONS, cluster, steps)[1] if steps else {}
    links = {}
    for name, (_, nodes) in steps.items():
        given = [answer for answer in map(answers.get, nodes) if answer and not isinstance(answer, CwError)]
        on_nodes = [answer["steps"][name] for answer in given if name in answer["steps"]]
        ports = {port for on_node in on_nodes for port in on_node["ports"]}
        links[name] = StepLinks(
            {connection for on_node in on_nodes for connection in on_node["connections"]},
            {link: kind for on_node in on_nodes for link, kind in on_node["local"].items()},
            listens=any(on_node["listens"] for on_node in on_nodes),
            is_called=any(not ports.isdisjoint(answer["called_ports"]) for answer in given),
            is_refused=any(on_node["is_refused"] for on_node in on_nodes),
            programs={pid for on_node in on_nodes for pid in on_node["programs"]},
            is_whole=len(given) == len(nodes),
        )
    return links


def survey_steps(cluster: Cluster, steps: Mapping[str, tuple[int, Sequence[str]]]) -> dict[str, StepSurvey]:
    """Return the tasks of each step. Each node is asked once, about all its steps.

    :param steps: the uid and the nodes of each step, by JOB.STEP. That STEP may be the name of a gang.
    """
    members = {}
    singles: dict[str, tuple[int, Sequence[str]]] = {}
    for name, (uid, nodes) in steps.items():
        job, _, step = name.partition(".")
        members[name] = [f"{job}.{number}" for number in numbers_in(step)]
        singles |= dict.fromkeys(members[name], (uid, nodes))
    surveys = _survey_singles(cluster, singles)
    return {name: StepSurvey.of_gang([surveys[member] for member in members[name]]) for name in steps}


def _survey_singles(
    cluster: Cluster, steps: Mapping[str, tuple[int, Sequence[str]]]
) -> dict[str, StepSurvey]:
    questions, answers = _ask_nodes(SLURM_TASKS, cluster, steps)
    surveys = {name: StepSurvey() for name in steps}
    for node, question in questions.items():
        answer = answers.get(node)
        for name in question["steps"]:
            survey = surveys[name]
            if answer is None or isinstance(answer, CwError):
                survey.silent.append(node)
                survey.other_versions |= other_versions({node: answer})
            elif name in answer["steps"]:
                step_on_node = answer["steps"][name]
                survey.add(node, step_on_node)
                survey.logs |= step_on_node["logs"]
                if "unwrapped" in step_on_node:
                    survey.unwrapped = survey.unwrapped or StepSurvey()
                    survey.unwrapped.add(node, step_on_node["unwrapped"])
                    survey.unwrapped.unknown.update(step_on_node["unwrapped"]["unknown"])
    for survey in surveys.values():
        for placed in (survey.placed, survey.if_wrapped.placed):
            placed.sort(key=lambda pair: pair[1]["rank"])
    return surveys

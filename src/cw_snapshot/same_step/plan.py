"""Plans a same-step recovery from the survivors' reports (docs/internals/same-step.md). Pure.

After a death, all ranks are restored from a snapshot and *replay* the lost steps. They skip the heavy calls
with the help of their journals, up to a *target* step, and then install the weights after that step.

The file has three parts. `make_plan` takes the weights from versions, or else from donors. From `nodes_of`
on, the functions choose the peer that keeps ("mirrors") each journal. From `LiveRank` on, they tell whether a
running job would survive a death.

It reads only plain values, never a job's pickles, so that root may run it. The private base classes hold the
optional keys of their subclasses, since Python 3.9 has no `NotRequired`.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple, TypedDict

from .slot import VersionStamp

UNWATCHED_STEPS = 4
"""The first steps are never skipped: optimizers make their state in them, and the hook finds what to watch.
"""


class _SummaryWithMirror(TypedDict, total=False):
    tokens: list[tuple[int, int]]
    """The steps whose versions a replay could install, with their tokens. Older hooks have no mirror."""


class JournalSummary(_SummaryWithMirror):
    """What a plan needs of one rank's journal. Pairs stand for maps, whose keys JSON would turn into text."""

    rank: int
    stops: list[tuple[int, str]]
    """The newest steps that can't be skipped, with the reasons."""
    fingerprints: list[tuple[int, list[int]]]
    """For each of the newest steps, the fingerprint of each parameter. It covers all earlier steps too."""


class _NewerReport(TypedDict, total=False):
    no_target: str
    """Why no replay can go on from `step`, such as within an iteration. Older hooks don't tell."""


class RescueReport(_NewerReport):
    """A survivor's answer to `rescue`."""

    world: int
    step: int
    """The last step that the rank has finished."""
    at_gate: bool
    """Whether the rank has all gradients of the next step, and so can finish that step alone."""
    unusable: str
    """Why its tensors are not those after `step`; empty if they are."""
    own: JournalSummary
    mirrored: JournalSummary
    """Its copy of a peer's journal."""


class RollbackNeededError(Exception):
    """The job can't go on at the same step. The message says why."""


class _PlanWithMirror(TypedDict, total=False):
    mirrored: bool
    """Each rank is a group of its own, and installs the mirror's version after the target."""
    tokens: list[int]
    """The token of each rank's version."""


class ReplayPlan(_PlanWithMirror):
    """All ranks compute up to `start`, skip the steps up to `target`, and get the state after that step.

    Ranks whose fingerprints are all equal form a group, which is known by its lowest rank. Any donor of a
    group can write the group's file of tensors.
    """

    start: int
    why_start: str
    target: int
    groups: list[int]
    """The group of each rank."""
    donors: list[int]
    sources: dict[str, list[int]]
    """For each group without a donor, the group that supplies each parameter."""


def make_plan(reports: Sequence[RescueReport], versions: Collection[VersionStamp] = ()) -> ReplayPlan:
    """Plan the replay from at least one report.

    The mirror's versions are preferred, even if donors have a newer step: a version is the rank's own state,
    while fingerprints show a replica only by samples.

    :param versions: the stamps of the mirror's slots on all living nodes.
    :raises RollbackNeededError: a journal or a replica is lacking, or the last step can't be skipped.
    """
    survivors = {report["own"]["rank"]: report for report in reports}
    journals = {report["mirrored"]["rank"]: report["mirrored"] for report in reports}
    journals.update((rank, report["own"]) for rank, report in survivors.items())
    world = reports[0]["world"]
    missing = next((rank for rank in range(world) if rank not in journals), None)
    if missing is not None:
        raise RollbackNeededError(
            f"the journal of rank {missing} was lost, and so was its copy on another node"
        )
    has_made_versions = any(journal.get("tokens") for journal in journals.values())
    if not has_made_versions:
        return _plan_with_donors(survivors, journals, world)
    try:
        return _plan_with_versions([journals[rank] for rank in range(world)], set(versions))
    except RollbackNeededError:
        # If donors fail too, report the mirror's reason: a job with a mirror seldom has replicas.
        with suppress(RollbackNeededError):
            return _plan_with_donors(survivors, journals, world)
        raise


def _last_computed_step(stops: Sequence[tuple[int, str]], target: int) -> tuple[int, str]:
    """Return the last step that a replay computes, and why."""
    start, why = max([(UNWATCHED_STEPS, "the job's first steps are always computed again"), *stops])
    if start >= target:
        raise RollbackNeededError(f"step {start} can't be skipped: {why}")
    return start, why


def _surviving_tokens(journal: JournalSummary, versions: set[VersionStamp]) -> dict[int, int]:
    """Return the tokens of a rank's versions that some living node has, by step."""
    return {
        step: token
        for step, token in journal.get("tokens", ())
        if VersionStamp(journal["rank"], step, token) in versions
    }


def _plan_with_versions(journals: Sequence[JournalSummary], versions: set[VersionStamp]) -> ReplayPlan:
    """Plan a replay to the newest step of which every rank has a version."""
    tokens = [_surviving_tokens(journal, versions) for journal in journals]
    if not all(tokens):
        raise RollbackNeededError(
            f"the state of rank {tokens.index({})} has no replica, and no living node has a version of it "
            "from the mirror"
        )
    common_steps = set(tokens[0]).intersection(*tokens)
    if not common_steps:
        raise RollbackNeededError("the mirror has no step of which all ranks' versions have survived")
    target = max(common_steps)
    # Also the stops after the target count: such a stop may be the discovery of earlier, unseen changes.
    start, why = _last_computed_step(
        [(step, why) for journal in journals for step, why in journal["stops"]], target
    )
    return ReplayPlan(
        start=start,
        why_start=why,
        target=target,
        groups=list(range(len(journals))),
        donors=[],
        sources={},
        mirrored=True,
        tokens=[rank_tokens[target] for rank_tokens in tokens],
    )


def _plan_with_donors(
    survivors: Mapping[int, RescueReport], journals: Mapping[int, JournalSummary], world: int
) -> ReplayPlan:
    """Plan a replay to the newest step that a survivor has finished."""
    target = max(report["step"] for report in survivors.values())
    stops = [(step, why) for journal in journals.values() for step, why in journal["stops"] if step <= target]
    start, why = _last_computed_step(stops, target)
    for report in survivors.values():
        if report["step"] == target and report.get("no_target"):
            raise RollbackNeededError(f"no replay can go on from step {target}: {report['no_target']}")
    # A rank that still waits at the target's gate counts too. Another survivor has passed that gate, so all
    # records of the step are copied, and the rank may finish the step alone.
    ranks_at_target = [
        rank for rank, report in sorted(survivors.items()) if _reachable_step(report) >= target
    ]
    donors = [rank for rank in ranks_at_target if not survivors[rank]["unusable"]]
    if not donors:
        rank = ranks_at_target[0]
        raise RollbackNeededError(f"rank {rank}: {survivors[rank]['unusable']}")

    # The first rank with certain fingerprints gives its number to their group.
    group_by_fingerprints: dict[tuple[int, ...], int] = {}
    groups = []
    for rank in range(world):
        fingerprints = _fingerprints(journals[rank], target)
        group_by_fingerprints.setdefault(fingerprints, rank)
        groups.append(group_by_fingerprints[fingerprints])
    fingerprints_by_group = {group: fingerprints for fingerprints, group in group_by_fingerprints.items()}
    sources = _sources(fingerprints_by_group, with_donor={groups[donor] for donor in donors})
    return ReplayPlan(
        start=start, why_start=why, target=target, groups=groups, donors=donors, sources=sources
    )


def _reachable_step(report: RescueReport) -> int:
    """Return the last step that a survivor has finished, or can finish alone."""
    return report["step"] + 1 if report["at_gate"] else report["step"]


def _fingerprints(journal: JournalSummary, step: int) -> tuple[int, ...]:
    fingerprints = dict(journal["fingerprints"]).get(step)
    if fingerprints is None:
        raise RollbackNeededError(f"the journal of rank {journal['rank']} lacks step {step}")
    return tuple(fingerprints)


def _sources(
    fingerprints_by_group: Mapping[int, tuple[int, ...]], with_donor: set[int]
) -> dict[str, list[int]]:
    """Return for each group without a donor the group that supplies each of its parameters."""
    suppliers: dict[tuple[int, int], int] = {}
    for group in sorted(with_donor):
        for position, fingerprint in enumerate(fingerprints_by_group[group]):
            suppliers.setdefault((position, fingerprint), group)

    sources = {}
    for group in sorted(fingerprints_by_group.keys() - with_donor):
        unsupplied = [
            position
            for position, fingerprint in enumerate(fingerprints_by_group[group])
            if (position, fingerprint) not in suppliers
        ]
        if unsupplied:
            raise RollbackNeededError(
                f"no survivor has a replica of parameter {unsupplied[0]} of rank {group}"
            )
        sources[str(group)] = [suppliers[entry] for entry in enumerate(fingerprints_by_group[group])]
    return sources


def needed_groups(plan: ReplayPlan, rank: int) -> list[int]:
    """Return the groups whose tensors a rank installs."""
    group = plan["groups"][rank]
    return sorted(set(plan["sources"].get(str(group), [group])))


def nodes_of(places: Sequence[Sequence[int]]) -> list[int]:
    """Return the node of each rank, given its machine and network namespace.

    The containers of a machine die with it. Namespaces count only if the whole job is on one machine.
    """
    several_machines = len({machine for machine, _ in places}) > 1
    return [machine if several_machines else namespace for machine, namespace in places]


def failure_domains(nodes: Sequence[Hashable], zones: Sequence[str]) -> Sequence[Hashable]:
    """Return for each rank what its copies must be outside of: its zone, or else its node.

    Zones count only if all are known and none has more than half of the ranks. Otherwise some copies would
    have to stay in their zone, and might stay on their node.
    """
    return zones if all(zones) and 2 * max(Counter(zones).values()) <= len(zones) else nodes


def neighbours_of_all(nodes: Sequence[Hashable]) -> list[tuple[int, int]]:
    """Return for each rank who keeps its journal's copy, and whose copy it keeps, given each rank's node.

    Both are on other nodes, unless one node has more than half of the ranks.
    """
    world = len(nodes)
    lowest_rank: dict[Hashable, int] = {}
    for rank, node in enumerate(nodes):
        lowest_rank.setdefault(node, rank)
    # The ranks form a ring, node by node. A jump by the size of the largest node leaves any node.
    order = sorted(range(world), key=lambda rank: lowest_rank[nodes[rank]])
    largest_node_size = max(Counter(nodes).values())
    distance = largest_node_size if largest_node_size < world else 1
    neighbours = {
        rank: (order[(place + distance) % world], order[place - distance]) for place, rank in enumerate(order)
    }
    return [neighbours[rank] for rank in range(world)]


class LiveRank(NamedTuple):
    """What is asked of a running rank to plan for a death beforehand."""

    rank: int
    node: str
    mirrors: int
    """The rank whose journal it has a copy of."""
    group: str
    """A digest of its fingerprints, at a step that is the same for all ranks."""


def unmirrored_rank(ranks: Sequence[LiveRank]) -> LiveRank | None:
    """Return a rank whose journal would die with its node."""
    node_of_copy = {holder.mirrors: holder.node for holder in ranks}
    for live_rank in ranks:
        if live_rank.rank not in node_of_copy or node_of_copy[live_rank.rank] == live_rank.node:
            return live_rank
    return None


def all_groups_span_nodes(ranks: Sequence[LiveRank]) -> bool:
    """Return whether each rank has a whole replica on another node, so that no tensor can lack one."""
    return all(len(nodes) > 1 for nodes in _nodes_of_groups(ranks).values())


def tensor_without_replica(
    ranks: Sequence[LiveRank], prints: Mapping[str, Sequence[int]]
) -> tuple[LiveRank, int] | None:
    """Return a rank, and the position of a tensor for which `make_plan` would find no donor after the death
    of that rank's node. None if there is no such tensor.

    :param prints: the fingerprints of each group.
    """
    holders: dict[tuple[int, int], set[str]] = {}
    for group, nodes in _nodes_of_groups(ranks).items():
        for entry in enumerate(prints[group]):
            holders.setdefault(entry, set()).update(islice(nodes, 2))  # two nodes prove a replica

    first_rank_of_group = {rank.group: rank for rank in reversed(ranks)}
    for rank in first_rank_of_group.values():
        for position, fingerprint in enumerate(prints[rank.group]):
            if len(holders[position, fingerprint]) == 1:
                return rank, position
    return None


def _nodes_of_groups(ranks: Sequence[LiveRank]) -> dict[str, set[str]]:
    nodes: dict[str, set[str]] = {}
    for rank in ranks:
        nodes.setdefault(rank.group, set()).add(rank.node)
    return nodes

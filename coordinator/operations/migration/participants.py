"""Who takes part in a migration. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.operations.placement import participant_names
from cw_snapshot.coordinator.protocol.messages.phase_keys import ResultT
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob


class MigrationParticipants:
    """A migrating tree has two participants, its source and its destination. Every other tree has one.

    :param destinations: the destination node of each migrating tree.
    """

    def __init__(self, job: ClusterJob, destinations: Mapping[int, str]) -> None:
        self.destinations = destinations
        self.nodes_after = [destinations.get(tree, node) for tree, node in enumerate(job.nodes)]
        self.before = participant_names(job.nodes)
        """By tree, the name of the participant that has it before the migration."""
        new_names = participant_names(self.nodes_after)
        self.after = [
            new_names[tree] if tree in destinations else name for tree, name in enumerate(self.before)
        ]
        self.names = [*self.before, *(self.after[tree] for tree in destinations)]
        """All participants: first those of all trees, then the destinations."""
        self.nodes = [*job.nodes, *destinations.values()]
        """The node of each of `names`."""
        self.deciding_tree = min(destinations)
        """The migrating tree whose destination records the outcome."""
        self.deciding_node = destinations[self.deciding_tree]

    def of_sources(self, results: Mapping[str, ResultT]) -> dict[int, ResultT]:
        """Return the sources' results of a phase, by tree."""
        return {tree: results[self.before[tree]] for tree in self.destinations}

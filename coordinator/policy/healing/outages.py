"""The record of a job that is down: since when, what its policy waits for, and how to end the wait. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from cw_snapshot.coordinator.schedulers.host_lists import SPELLED_OUT, nodes_text

RECOVERING = "recovering"
NO_SPARE = ("no-spare", "no-spares", "slurm-refused", "node-out-of-service")
"""The error codes with which a recovery says that it has too few spares."""
NO_CONTAINER = "no-replacement-container"
CANNOT_STAY = "containers-cannot-stay"
FILES_CHANGED = "files-changed"
NO_PROOF = ("death-unproven", "no-majority")
NO_REPOSITORY = ("store", "store-unreachable", "repository-not-found")
STORE_FAULTS = ("cluster-store-unreachable", "cluster-store-conflict", "hold-lost")
"""The error codes of the cluster store's faults, which can end a recovery at any point. Such a recovery does
not count as a try, but it may have touched the job.
"""
_GIVEN_UP = ("out-of-tries", "not-watched")


@dataclass(frozen=True, slots=True)
class Outage:
    """A loss of nodes from which a job has not yet come back. It is saved, for the status page and for the
    runner that sees its end.
    """

    since: float
    """When a runner last saw the job whole, or else first found the loss, in seconds since 1970."""
    incarnation: int
    started: str = ""
    """When that incarnation began, in ISO 8601."""
    nodes: list[str] = field(default_factory=list)
    """The nodes that are lost now."""
    trees: dict[str, str] = field(default_factory=dict)
    """By tree number, the node that each tree was on. A recovery may also move one that has survived."""
    evidence: list[str] = field(default_factory=list)
    code: str = RECOVERING
    """`RECOVERING`, or the error code of the last refusal or failure."""
    message: str = ""
    waits_for: str = "the running recovery"
    """Completes the sentence "The policy waits for ..."."""
    command: str = ""
    """The command that ends the wait; empty if there is none."""

    def with_loss(self, nodes: Sequence[str], lost: Sequence[str], evidence: Sequence[str]) -> Outage:
        """Return this outage with the nodes that are `lost` now.

        :param nodes: the node of each tree.
        """
        trees = self.trees or {str(tree): node for tree, node in enumerate(nodes)}
        return replace(self, nodes=list(lost), trees=trees, evidence=list(evidence))

    def recovering(self, attempt: int, tries: int) -> Outage:
        waits_for = f"the running recovery, try {attempt} of {tries}"
        return replace(self, code=RECOVERING, message="", waits_for=waits_for, command="")

    def blocked(self, job: str, code: str, message: str, broken: Sequence[str]) -> Outage:
        """Return this outage with the reason why the job was not recovered.

        :param broken: the lost nodes that answer, but have a failed GPU.
        """
        silent = [node for node in self.nodes if node not in broken]
        command = ["cw-snapshot", "recover", job]
        if broken:
            command += ["--broken", nodes_text(broken, ",")]

        if code in NO_PROOF:
            waits_for = f"proof that {nodes_text(silent)} {'is' if len(silent) == 1 else 'are'} dead"
            command += ["--assume-dead", nodes_text(silent, ",")]
        elif code in NO_SPARE:
            waits_for = "a spare" if len(self.nodes) == 1 else "spares"
            placeholders = ",".join(["NODE"] * len(self.nodes)) if len(self.nodes) <= SPELLED_OUT else "NODES"
            command += ["--spares", placeholders]
        elif code == NO_CONTAINER:
            waits_for = "a container for each lost rank"
            command = []
        elif code == CANNOT_STAY:
            waits_for = "new containers for all ranks"
            command = []
        elif code == FILES_CHANGED:
            waits_for = "you, because the job could repeat or lose results beside its changed files"
            command = []
        elif code == "stop-unconfirmed":
            waits_for = "you, because the job may have been stopped"
            command = ["cw-snapshot", "stop", job, "--assume-dead", nodes_text(silent, ",")]
        elif code in _GIVEN_UP:
            waits_for = "you, because it will not try again"
        elif code in NO_REPOSITORY:
            waits_for = "the repository"
            command = []
        elif code == "nothing-to-recover-from":
            waits_for = "a snapshot of this run"
            command = []
        else:
            waits_for = "its next try"
        return replace(self, code=code, message=message, waits_for=waits_for, command=shlex.join(command))

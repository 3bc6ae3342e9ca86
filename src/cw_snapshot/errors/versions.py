"""The refusal of a program of another release. No two releases speak to each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from cw_snapshot._text import first_names
from cw_snapshot.errors.base import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry

UNSTATED_VERSION = "0.3.0 or older"
"""Stands for the version of a program that states none."""
_NAMED_NODES = 10


class VersionDiffersError(CwError):
    """This is cw-snapshot {ours}, but {others}. Different versions do not work together.

    Fix: install one version on all machines, and restart the agents and policy runners. `start-cluster` and
    `helm upgrade` restart them (docs/guides/upgrading.md). Jobs keep running meanwhile.
    """

    code = "version-differs"
    exit_code = ExitCode.REFUSED
    retry = Retry.LATER
    blames = Blame.NODE

    def __init__(self, *, versions: Mapping[str, str], ours: str) -> None:
        """:param versions: by node, the version of its agent."""
        super().__init__(ours=ours, others=versions_text(versions))
        self.versions = dict(versions)


def versions_text(versions: Mapping[str, str]) -> str:
    """Return a clause such as "the agents of n1, n2 run 0.3.0"."""
    nodes_by_version = defaultdict(list)
    for node, version in sorted(versions.items()):
        nodes_by_version[version].append(node)
    return ", and ".join(
        f"the agent of {nodes[0]} runs {version}"
        if len(nodes) == 1
        else f"the agents of {first_names(nodes, _NAMED_NODES)} run {version}"
        for version, nodes in nodes_by_version.items()
    )

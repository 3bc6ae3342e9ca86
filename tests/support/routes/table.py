"""Which route has which feature."""

from __future__ import annotations

import re
from enum import Enum
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/reference/job-kinds.md"


class Route(Enum):
    RUN = "`run`"
    NODES = "`run --nodes`"
    SUPERVISED = "`resume-or-run --nodes`"
    STANDBY = "`cw-standby`"
    PLUGIN = "Slurm plugin"
    WRAPPED = "wrapped pod"


class Feature(Enum):
    PRELOAD = "starts with our libraries, as for `--hide-gap`"
    LOSS = "resumes from its last snapshot after it was killed"
    CACHES = "resumes from the caches while the repository is away"
    SAVINGS = "counts in `cluster savings`"
    SAVE = "loses no step when it is saved at a notice"
    HANDLER = "gets its SIGTERM after that save"
    SCRATCH = "gets back the scratch files that were deleted after that save"
    OWN_CHECKPOINT = "starts from its own newer checkpoint after a failed save"


_ALL = set(Route)
_UNCHANGED = {Route.PLUGIN, Route.WRAPPED}
ROUTES_WITH = {
    Feature.PRELOAD: _ALL,
    Feature.LOSS: _ALL,
    Feature.CACHES: _ALL - {Route.RUN},
    Feature.SAVINGS: _ALL,
    Feature.SAVE: _ALL,
    Feature.HANDLER: _UNCHANGED,
    Feature.SCRATCH: _UNCHANGED,
    Feature.OWN_CHECKPOINT: _UNCHANGED,
}


def features_of(route: Route) -> dict[Feature, bool]:
    return {feature: route in ROUTES_WITH[feature] for feature in Feature}


def with_table(page: str) -> str:
    """Return the manual's page, with the table in place of the one that it has."""
    rows = [["the job", *(route.value for route in Route)]]
    rows += (
        [feature.value, *("yes" if route in ROUTES_WITH[feature] else "no" for route in Route)]
        for feature in Feature
    )
    header, *lines = (f"| {' | '.join(row)} |\n" for row in rows)
    table = "".join([header, "|---" * len(rows[0]) + "|\n", *lines])
    new_page, count = re.subn(r"(?m)^\| the job \|.*\n(\|.*\n)*", lambda _: table, page)
    assert count == 1
    return new_page

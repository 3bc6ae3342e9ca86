"""Finding the fewest links that explain the bad probes, by a likelihood ratio. The same for lost and for
late.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.coordinator.fabric.readings import Flags, Integers

MAX_SUSPECTS = 32
_ENOUGH = 20.0
"""The log-likelihood ratio that names a link. Chance gives it to one of a billion healthy ones."""
_MARGIN = 5.0
"""By how much it must exceed what any other link gets from the same flows."""
_Floats = NDArray[np.float64]


class Suspect(NamedTuple):
    links: list[int]
    """The link that explains these probes best, then those that do about as well."""
    certain: bool
    """Whether it is the only one, and has enough evidence."""
    flows: Flags
    """Those that cross it, and no earlier suspect."""
    probes: int
    bad: int


def link_totals(paths: Integers, values: Integers, links: int) -> _Floats:
    """Return for each link the sum of the values of the flows that cross it."""
    some = values > 0
    weights = np.repeat(values[some], paths.shape[1])
    return np.bincount(paths[some].ravel() + 1, weights, links + 1)[1:].astype(np.float64)


def find_suspects(
    paths: Integers, probes: Integers, bad: Integers, links: int, floor: float
) -> Iterator[Suspect]:
    """Yield the worst link, set its flows aside, and repeat. The last may have too little evidence to be
    named.

    :param floor: the share of bad probes that even a healthy link may have.
    """
    tried, failed = link_totals(paths, probes, links), link_totals(paths, bad, links)
    if not failed.any():
        return
    # A fabric that is bad all over has no link to name, but is not clear either.
    usual = min(0.5, max(floor, 2 * float(np.median(failed[tried > 0] / tried[tried > 0]))))
    doubtful, left = max(8.0, math.log(links) + 3), np.ones(len(paths), np.bool_)
    for found in count():
        strong = found < MAX_SUSPECTS and _scores(tried, failed, usual).max() >= _ENOUGH
        rate = usual if strong else floor
        before = _scores(tried, failed, rate)
        if before[best := int(before.argmax())] < doubtful:
            return
        flows = left & (paths == best).any(axis=1)
        left &= ~flows
        tried = tried - link_totals(paths[flows], probes[flows], links)
        failed = failed - link_totals(paths[flows], bad[flows], links)
        explained = before - _scores(tried, failed, rate)
        rivals = np.flatnonzero(explained > before[best] - _MARGIN)
        ranked = rivals[np.argsort(-explained[rivals], kind="stable")].tolist()
        yield Suspect(
            ranked, strong and len(ranked) == 1, flows, int(probes[flows].sum()), int(bad[flows].sum())
        )
        if not strong:
            return


def _scores(tried: _Floats, failed: _Floats, usual: float) -> _Floats:
    """Return how much likelier each link's count is at a rate of its own than at the usual one."""
    own = np.clip(failed / np.maximum(tried, 1), usual, 1 - 1e-9)
    scores: _Floats = failed * np.log(own / usual) + (tried - failed) * np.log((1 - own) / (1 - usual))
    return scores

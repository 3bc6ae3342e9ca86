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
_WORST = 3
"""So many links are left out of the usual rate, so that a second fault does not hide the first."""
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


class _Remainder(NamedTuple):
    """The flows that are not set aside, and each link's probes and bad probes among them."""

    flows: Flags
    tried: _Floats
    failed: _Floats

    def scores(self, usual: float) -> _Floats:
        """Return how much likelier each link's count is at a rate of its own than at the usual one."""
        scores, some = np.zeros(len(self.tried)), self.failed > usual * self.tried
        tried, failed = self.tried[some], self.failed[some]
        own = np.minimum(failed / tried, 1 - 1e-9)
        scores[some] = failed * np.log(own / usual) + (tried - failed) * np.log((1 - own) / (1 - usual))
        return scores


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
    everything = (link_totals(paths, probes, links), link_totals(paths, bad, links))
    left, doubtful = _Remainder(np.ones(len(paths), np.bool_), *everything), max(8.0, math.log(links + 1) + 3)

    def without(rest: _Remainder, link: int) -> _Remainder:
        gone = np.flatnonzero(paths.ravel() == link) // paths.shape[1]
        gone, flows = gone[rest.flows[gone]], rest.flows.copy()
        flows[gone] = False
        tried, failed = (link_totals(paths[gone], values[gone], links) for values in (probes, bad))
        return _Remainder(flows, rest.tried - tried, rest.failed - failed)

    for found in count():
        if left.scores(floor).max(initial=0) < doubtful:
            return
        # The usual rate is that of the rest of the fabric: one that is bad all over has no link to name.
        rest = left
        for _ in range(_WORST):
            if (scores := rest.scores(floor)).max() >= doubtful:
                rest = without(rest, int(scores.argmax()))
        others = rest if rest.tried.any() else left
        share = others.failed.sum() / others.tried.sum()
        usual = min(0.5, max(floor, 2 * share))
        strong = found < MAX_SUSPECTS and bool(share < 0.5 and left.scores(usual).max() >= _ENOUGH)
        before = left.scores(rate := usual if strong else floor)
        rest = without(left, best := int(before.argmax()))
        explained, flows = before - rest.scores(rate), left.flows & ~rest.flows
        rivals = np.flatnonzero(explained > before[best] - _MARGIN)
        ranked, left = rivals[np.argsort(-explained[rivals], kind="stable")].tolist(), rest
        yield Suspect(
            ranked, strong and len(ranked) == 1, flows, int(probes[flows].sum()), int(bad[flows].sum())
        )
        if not strong:
            return

"""Finding the fewest links that explain the bad probes, by a likelihood ratio.

A flow is a series of probes that all take one route through the network. A probe is "bad" if it is lost, or
in a second search, if it is late. The arrays `paths`, `probes` and `bad` have a row for each flow: the
numbers of the links that it crosses, padded with -1, and its counts. An integer `links` is the count of all
links.

:func:`find_suspects` repeats these steps:

1. Estimate the usual rate of bad probes: twice that of the flows which avoid the three worst links, and at
   least the caller's `floor`.
2. Score each link: the log-likelihood ratio of "it has its own rate of bad probes" against the usual rate.
3. Choose the best link. The one with the highest score may be healthy, and only share flows with several
   faulty ones, as a NIC's link does with the uplinks of its switch. So whole sets of links, called
   explanations, are compared, and each link in a set costs `_COST`.
4. Name that link as certainly faulty if it scores `_ENOUGH`, and is `_MARGIN` ahead of every other link and
   explanation for the same flows. Otherwise it and its rivals are only candidates.
5. Set its flows aside, since they are explained.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import count
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.coordinator.diagnostics.fabric.readings import Flags, Integers

MAX_SUSPECTS = 32
_ENOUGH = 20.0
"""The log-likelihood ratio that names a link. Chance gives it to one of a billion healthy ones."""
_MARGIN = 5.0
"""By how much it must beat any other link, and any set of links, that explains the same probes."""
_COST = 3.0
"""What each link of such a set must add to the ratio: faults are rare, so fewer links are likelier."""
_CHANCE = 1.5
"""The margin grows by this for each further link, since each gains a little by fitting its rate to chance."""
_WORST = 3
"""So many links are left out of the usual rate, so that a second fault does not hide the first."""
_Floats = NDArray[np.float64]


class SuspectLinks(NamedTuple):
    links: list[int]
    """The link that explains these probes best, then those that do about as well, alone or together."""
    strong: bool
    """Whether there is enough evidence of a fault."""
    certain: bool
    """Whether the fault is surely on the first of `links`."""
    flows: Flags
    """The flows that this suspect explains, and no earlier suspect does."""
    probes: int
    bad: int


class _Remainder(NamedTuple):
    """The flows that are not set aside, and each link's probes and bad probes among them."""

    paths: Integers
    probes: Integers
    bad: Integers
    flows: Flags
    """For each flow, whether it is still counted."""
    tried: _Floats
    """For each link, the probes of those flows that cross it."""
    failed: _Floats
    """For each link, how many of these probes are bad."""

    @classmethod
    def of(cls, paths: Integers, probes: Integers, bad: Integers, links: int) -> _Remainder:
        totals = link_totals(paths, probes, links), link_totals(paths, bad, links)
        return cls(paths, probes, bad, np.ones(len(paths), np.bool_), *totals)

    def without(self, link: int) -> _Remainder:
        """Return what remains when the flows that cross this link are set aside."""
        crossing = np.flatnonzero(self.paths.ravel() == link) // self.paths.shape[1]
        crossing = crossing[self.flows[crossing]]
        flows = self.flows.copy()
        flows[crossing] = False
        part = self.of(self.paths[crossing], self.probes[crossing], self.bad[crossing], len(self.tried))
        return self._replace(flows=flows, tried=self.tried - part.tried, failed=self.failed - part.failed)

    def only(self, links: Integers) -> _Remainder:
        """Return the part that concerns these links, which are numbered anew. It is quick to search."""
        # The extra last element maps the padding -1 to itself.
        new_number = np.full(len(self.tried) + 1, -1)
        new_number[links] = np.arange(len(links))
        paths = new_number[self.paths]
        crossing = self.flows & (paths >= 0).any(axis=1)
        return self.of(paths[crossing], self.probes[crossing], self.bad[crossing], len(links))

    def scores(self, usual_rate: float) -> _Floats:
        """Return how much likelier each link's count is at a rate of its own than at the usual one."""
        scores = np.zeros(len(self.tried))
        above_usual = self.failed > usual_rate * self.tried
        tried = self.tried[above_usual]
        failed = self.failed[above_usual]
        own_rate = np.minimum(failed / tried, 1 - 1e-9)
        scores[above_usual] = failed * np.log(own_rate / usual_rate) + (tried - failed) * np.log(
            (1 - own_rate) / (1 - usual_rate)
        )
        return scores


class _Explanation(NamedTuple):
    """A set of links that are taken to be faulty, and the flows that cross none of them."""

    score: float
    links: list[int]
    unexplained: Flags


def link_totals(paths: Integers, values: Integers, links: int) -> _Floats:
    """Return for each link the sum of the values of the flows that cross it."""
    nonzero = values > 0
    weights = np.repeat(values[nonzero], paths.shape[1])
    # Shifted by one, so that the padding -1 falls into bin 0, which is dropped.
    return np.bincount(paths[nonzero].ravel() + 1, weights, links + 1)[1:].astype(np.float64)


def find_suspects(
    paths: Integers, probes: Integers, bad: Integers, links: int, floor: float
) -> Iterator[SuspectLinks]:
    """Yield the worst link, set its flows aside, and repeat. The last may have too little evidence to be
    named.

    :param floor: the share of bad probes that even a healthy link may have.
    """
    remainder = _Remainder.of(paths, probes, bad, links)
    # Below this score a link is not even doubted. With more links, chance gives higher scores.
    least_score = max(8.0, math.log(links + 1) + 3)
    for suspects_so_far in count():
        if remainder.scores(floor).max(initial=0) < least_score:
            return

        # The usual rate is that of the rest of the fabric: one that is bad all over has no link to name.
        bad_share = _bad_share_without_worst(remainder, floor, least_score)
        usual_rate = min(0.5, max(floor, 2 * bad_share))
        may_name_link = suspects_so_far < MAX_SUSPECTS and bad_share < 0.5
        strong = may_name_link and bool(remainder.scores(usual_rate).max() >= _ENOUGH)
        rate = usual_rate if strong else floor
        scores = remainder.scores(rate)
        if strong:
            best, only_in_best, only_in_rival = _best_link(remainder, rate)
        else:
            best = int(scores.argmax())
            only_in_best = []
            only_in_rival = []

        # A rival gets nearly as high a score as the best link from that link's own flows.
        rest = remainder.without(best)
        explained = scores - rest.scores(rate)
        rivals = np.flatnonzero(explained > scores[best] - _MARGIN)
        rivals_by_score = rivals[np.argsort(-explained[rivals], kind="stable")].tolist()
        ranked = [*dict.fromkeys([best, *rivals_by_score, *only_in_best, *only_in_rival])]
        is_unrivalled = len(ranked) == 1 and not only_in_best
        certain = strong and is_unrivalled and bool(scores[best] >= _ENOUGH)

        rest = reduce(_Remainder.without, only_in_best, rest)
        flows = remainder.flows & ~rest.flows
        remainder = rest
        yield SuspectLinks(ranked, strong, certain, flows, int(probes[flows].sum()), int(bad[flows].sum()))
        if not strong:
            return


def _bad_share_without_worst(remainder: _Remainder, floor: float, least_score: float) -> float:
    """Return the share of bad probes on the flows that avoid the worst links; on all, if none avoids them."""
    rest = remainder
    for _ in range(_WORST):
        scores = rest.scores(floor)
        if scores.max() >= least_score:
            rest = rest.without(int(scores.argmax()))
    if not rest.tried.any():
        rest = remainder
    return float(rest.failed.sum() / rest.tried.sum())


def _best_link(remainder: _Remainder, usual_rate: float) -> tuple[int, list[int], list[int]]:
    """Return the first link of the best explanation. If one without that link is about as good, return also
    the links that only the best has, and those that only the other has.

    The link with the highest score may be healthy, and only share flows with several faulty ones. So it is
    left out for as long as that gives a better explanation.
    """
    # Search only among the links that are worth their cost. Up to the return, a link's number is its position
    # in `candidates`.
    candidates = np.flatnonzero(remainder.scores(usual_rate) > _COST)
    part = remainder.only(candidates)
    barred = list[int]()
    best = _explain(part, usual_rate)
    explanations = [best]
    while len(barred) < MAX_SUSPECTS and best.links[0] not in barred:
        barred.append(best.links[0])
        # Try without all links that are barred so far, and without only the newest of them.
        for left_out in {tuple(barred), tuple(barred[-1:])}:
            explanations.append(_explain(part, usual_rate, left_out))
            # The links that have replaced a barred one may make others needless, as the links into a spine do
            # those out of it. So try again, and begin with them.
            replacements = _links_only_in(explanations[-1], best)
            explanations.append(_explain(part, usual_rate, left_out, replacements))
        best = max(explanations, key=lambda explanation: explanation.score)

    rivals = (explanation for explanation in explanations if _is_about_as_good(explanation, best))
    rival = max(rivals, key=lambda explanation: explanation.score, default=best)
    only_in_best = candidates[_links_only_in(best, rival)].tolist()
    only_in_rival = candidates[_links_only_in(rival, best)].tolist()
    return int(candidates[best.links[0]]), only_in_best, only_in_rival


def _is_about_as_good(other: _Explanation, best: _Explanation) -> bool:
    """Return whether `other` explains the probes about as well as `best`, without the latter's first link."""
    if best.links[0] in other.links:
        return False
    further_links = len(_links_only_in(best, other)) - 1
    if other.score <= best.score - _MARGIN - _CHANCE * further_links:
        return False
    # No probe can tell apart two sets that carry the same flows, such as a leaf's only NIC and all of that
    # leaf's uplinks. The set with fewer links wins.
    has_more_links = len(other.links) > len(best.links)
    return not (has_more_links and np.array_equal(other.unexplained, best.unexplained))


def _explain(
    remainder: _Remainder, usual_rate: float, barred: Sequence[int] = (), preferred: Sequence[int] = ()
) -> _Explanation:
    """Take the best link and set its flows aside, for as long as one is worth its cost.

    :param barred: the links that must not be chosen.
    :param preferred: the links to choose from first.
    """
    total = 0.0
    links = list[int]()
    not_barred = np.delete(np.arange(len(remainder.tried)), [*barred])
    for allowed in (np.array(preferred, np.int64), not_barred):
        while len(links) < MAX_SUSPECTS:
            scores = remainder.scores(usual_rate)[allowed]
            if scores.max(initial=0) <= _COST:
                break
            links.append(int(allowed[scores.argmax()]))
            total = total + scores.max() - _COST
            remainder = remainder.without(links[-1])
    return _Explanation(total, links, remainder.flows)


def _links_only_in(explanation: _Explanation, other: _Explanation) -> list[int]:
    return [link for link in explanation.links if link not in other.links]

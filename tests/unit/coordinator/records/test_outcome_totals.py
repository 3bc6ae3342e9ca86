"""Each outcome is counted once, and the totals stay small."""

from __future__ import annotations

import itertools
from contextlib import suppress

import msgspec
import pytest

from cw_snapshot.coordinator.policy.fleet.outcomes import OutcomeCounter
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import CAUSES, JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records.outcome_log import FOLDER, CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.outcome_totals import (
    KEY,
    MOST_NAMES,
    OutcomeTotals,
    fold_outcomes,
    read_totals,
    with_outcomes,
)
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.records.store.interface import StoreConflictError, encode_document

NOW = 1_800_000_000
DAY = 86400
LATE = ("not-saved", "late")


def late(job, at=NOW, evidence=""):
    return CountedOutcome(job, "0", JobOutcome.NOT_SAVED, OutcomeCause.LATE, at, evidence)


@pytest.fixture
def store(tmp_path):
    store = DirectoryStore(tmp_path)
    for job in "abc":
        count_outcome(store, late(job))
    return store


class InterruptedStore(DirectoryStore):
    """Runs `interruption` before its request with this number."""

    def __init__(self, folder, number, interruption):
        super().__init__(folder)
        requests = itertools.count()
        for verb in ("get", "put", "list"):

            def request(*arguments, real=getattr(DirectoryStore(folder), verb)):  # noqa: B008
                if next(requests) == number:
                    interruption()
                return real(*arguments)

            setattr(self, verb, request)


def die():
    raise SystemExit


@pytest.mark.parametrize("request_number", range(9))
@pytest.mark.parametrize("dies", [True, False])
def test_nothing_is_counted_twice_wherever_a_leader_dies_or_is_overtaken(
    store, tmp_path, request_number, dies
):
    def take_over():
        fold_outcomes(store, NOW)
        count_outcome(store, late("d"))
        fold_outcomes(store, NOW + 2 * DAY)  # which forgets the first three names

    with suppress(SystemExit, StoreConflictError):
        fold_outcomes(InterruptedStore(tmp_path, request_number, die if dies else take_over), NOW)
    if dies:
        assert read_totals(store, NOW).counts() == {LATE: 3}
        take_over()
    fold_outcomes(store, NOW + 3 * DAY)
    assert read_totals(store, NOW + 3 * DAY).counts() == {LATE: 4}
    assert store.list(FOLDER) == {}


@pytest.mark.parametrize("request_number", range(2))
def test_a_reader_misses_nothing_that_is_folded_meanwhile(store, tmp_path, request_number):
    reader = InterruptedStore(tmp_path, request_number, lambda: fold_outcomes(store, NOW))
    assert read_totals(reader, NOW).counts() == {LATE: 3}


def test_a_step_that_is_repeated_after_the_folding_counts_once(store):
    fold_outcomes(store, NOW)
    count_outcome(store, late("a", NOW + 60))
    fold_outcomes(store, NOW + 120)
    assert read_totals(store, NOW + 120).counts() == {LATE: 3}
    assert store.list(FOLDER) == {}


def test_the_totals_fit_into_a_document_and_lose_no_count():
    totals = OutcomeTotals()
    count = MOST_NAMES + 500
    listed = {
        f"{FOLDER}/{number:016}.json": late("j" * 999, NOW - 3600 * number, "\U0001f600" * 999)
        for number in range(count)
    }
    while listed:
        totals = with_outcomes(totals, listed, NOW + 0.123456)
        encode_document(KEY, msgspec.to_builtins(totals))
        assert len(totals.folded) <= MOST_NAMES
        listed = {key: counted for key, counted in listed.items() if key not in totals.folded}
    assert totals.counts() == {LATE: count}
    assert totals.counts(since=NOW - DAY) == {LATE: 25}
    assert len(totals.rows) < MOST_NAMES


def test_only_lost_work_is_a_setback_and_unknown_words_make_no_label():
    words = [("saved", "preemption"), ("started-anew", "own-end"), ("started-anew", "changed"), ("x", "y")]
    listed = {str(pair): CountedOutcome("job", "0", *pair, at=1e300) for pair in words}
    totals = with_outcomes(OutcomeTotals(), listed, NOW)
    assert [(setback.cause, setback.at) for setback in totals.setbacks] == [("changed", NOW), ("other", NOW)]
    assert totals.counts() == dict.fromkeys([*words[:3], ("other", "other")], 1)


def test_the_next_leader_exports_the_same_counts_and_every_cause_begins_at_zero(store):
    def samples(counter):
        counter.renew()
        return {tuple(s.labels.values()): s.value for family in counter.families() for s in family.samples}

    first = samples(OutcomeCounter(store, lambda: True, print))
    assert store.list(FOLDER) == {}
    assert samples(OutcomeCounter(store, lambda: True, print)) == first
    assert samples(OutcomeCounter(store, lambda: False, print)) == {}
    assert {labels: value for labels, value in first.items() if value} == {LATE: 3}
    assert {cause for _, cause in first} == set(OutcomeCause)
    assert CAUSES.keys() == set(JobOutcome)

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.catalog.retention import RetentionCandidate, RetentionPolicy, apply_retention
from cw_snapshot.storage.format.commit import SnapshotRef

BERLIN = ZoneInfo("Europe/Berlin")
MONDAY = datetime(2026, 1, 5, 12, tzinfo=UTC)
NOW = MONDAY + timedelta(days=365)


def made(*times: datetime, job: str = "job") -> list[RetentionCandidate]:
    return [RetentionCandidate(SnapshotRef(job, f"{number:04d}"), at) for number, at in enumerate(times)]


def kept(candidates: list[RetentionCandidate], policy: RetentionPolicy) -> list[datetime]:
    created = {found.ref: found.created for found in candidates}
    return [created[decision.ref] for decision in apply_retention(candidates, policy, NOW) if decision.stays]


@pytest.mark.parametrize(
    ("policy", "days"),
    [
        (RetentionPolicy(last=2), [34, 35]),
        (RetentionPolicy(daily=3), [33, 34, 35]),
        (RetentionPolicy(weekly=3), [27, 34, 35]),  # Sundays, and what there is of this week
        (RetentionPolicy(monthly=2), [26, 35]),  # 31 January
        (RetentionPolicy(yearly=1), [35]),
        (RetentionPolicy(yearly=9), [0, 35]),  # until nine years have one
        (RetentionPolicy(monthly=3), [0, 26, 35]),
        (RetentionPolicy(within=timedelta(days=2)), [33, 34, 35]),
        (RetentionPolicy(last=1, weekly=2), [34, 35]),
    ],
)
def test_rules(policy: RetentionPolicy, days: list[int]) -> None:
    times = [MONDAY + timedelta(days=day) for day in range(36)]
    assert kept(made(*times), policy) == [times[day] for day in days]


def test_the_newest_of_an_hour_stays() -> None:
    times = [MONDAY + timedelta(minutes=20 * n) for n in range(9)]
    assert kept(made(*times), RetentionPolicy(hourly=2)) == [times[5], times[8]]


def test_days_begin_where_the_user_lives() -> None:
    times = [datetime(2026, 1, 5, hour, 30, tzinfo=UTC) for hour in (21, 22, 23)]
    assert kept(made(*times), RetentionPolicy(daily=2)) == [times[0], times[2]], "one day, and the oldest"
    assert kept(made(*times), RetentionPolicy(daily=2, zone=BERLIN)) == times[1:]


def test_the_hour_that_comes_twice() -> None:
    """On 25 October 2026 it is half past two in Berlin twice."""
    times = [datetime(2026, 10, 25, hour, 30, tzinfo=UTC) for hour in (0, 1)]
    assert kept(made(*times), RetentionPolicy(hourly=2, zone=BERLIN)) == times


@pytest.mark.parametrize("wrong", [timedelta(days=-9999), timedelta(days=400)])
@pytest.mark.parametrize("policy", [RetentionPolicy(last=2), RetentionPolicy(within=timedelta(hours=1))])
def test_a_newest_with_a_wrong_time_takes_no_other_with_it(wrong: timedelta, policy: RetentionPolicy) -> None:
    times = [MONDAY, MONDAY + timedelta(hours=1), MONDAY + timedelta(hours=2) + wrong]
    found = apply_retention(made(*times), policy, MONDAY + timedelta(hours=2))
    assert {"0001", "0002"} <= {decision.ref.snapshot for decision in found if decision.stays}


def test_what_stays_whatever_the_rules_say() -> None:
    old, pinned, newest, broken = made(*(MONDAY + timedelta(days=day) for day in range(4)))
    pinned = RetentionCandidate(pinned.ref, pinned.created, pinned=True)
    broken = RetentionCandidate(broken.ref, broken.created, good=False)
    decisions = apply_retention([old, pinned, newest, broken], RetentionPolicy(last=1), NOW)
    assert [(decision.ref, decision.reasons) for decision in decisions] == [
        (old.ref, ()),
        (pinned.ref, ("pinned",)),
        (newest.ref, ("newest", "last")),
        (broken.ref, ("no newer one is good",)),
    ]


candidates = st.lists(
    st.builds(
        RetentionCandidate,
        ref=st.builds(SnapshotRef, st.sampled_from("ab"), st.uuids().map(str)),
        created=st.datetimes(datetime(2025, 12, 1), datetime(2026, 3, 1), timezones=st.just(UTC)),
        pinned=st.booleans(),
        good=st.booleans(),
    ),
    max_size=25,
    unique_by=lambda found: found.ref,
)
counts = st.integers(0, 4)
policies = st.builds(
    RetentionPolicy,
    last=counts,
    hourly=counts,
    daily=counts,
    weekly=counts,
    monthly=counts,
    yearly=counts,
    within=st.none() | st.timedeltas(timedelta(), timedelta(days=30)),
    zone=st.sampled_from([UTC, BERLIN]),
)


@given(candidates, policies)
def test_whatever_is_asked(found: list[RetentionCandidate], policy: RetentionPolicy) -> None:
    found.sort(key=lambda candidate: candidate.ref.job)
    decisions = apply_retention(found, policy, NOW)
    assert sorted(decision.ref for decision in decisions) == sorted(candidate.ref for candidate in found)
    stays = {decision.ref for decision in decisions if decision.stays}
    for job in "ab":
        own = [candidate for candidate in found if candidate.ref.job == job]
        good = [candidate for candidate in own if candidate.good]
        assert all(candidate.ref in stays for candidate in own if candidate.pinned)
        if good:
            assert good[-1].ref in stays
        assert not own or any(candidate.ref in stays for candidate in own)
    if policy.empty:
        assert len(stays) == len(found)
    # Asked again, the same rules let nothing more go.
    rest = [candidate for candidate in found if candidate.ref in stays]
    assert all(decision.stays for decision in apply_retention(rest, policy, NOW))


@given(st.lists(st.integers(0, 10**7), min_size=1, max_size=20), st.sampled_from(["last", "hourly", "daily"]))
def test_a_larger_number_keeps_more(seconds: list[int], rule: str) -> None:
    found = made(*(MONDAY + timedelta(seconds=second) for second in seconds))
    sets = [set(kept(found, RetentionPolicy(**{rule: count}))) for count in range(1, 6)]  # type: ignore[arg-type]
    assert all(fewer <= more for fewer, more in pairwise(sets))

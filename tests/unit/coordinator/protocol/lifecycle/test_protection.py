"""What "protected" means (P16)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.policy.fleet.reasons import KUBERNETES_TEXTS, SLURM_TEXTS
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost, StopNotice, fits
from cw_snapshot.coordinator.protocol.lifecycle.protection import (
    NoticeTerms,
    ProtectionFacts,
    TakeStatus,
    UnprotectedReason,
    fault_among,
    protection_of,
)

NOW = 1000
GOOD = TakeStatus("a", has_snapshot=True, fresh_until=NOW, cost=SaveCost(20, 4), has_handler=False)
FACTS = ProtectionFacts([GOOD], terms=NoticeTerms(30))
NO_KEY = UnprotectedReason("node-cannot-read", "no key")


def verdict(take=None, **facts):
    protection = protection_of(replace(FACTS, **{"takes": [replace(GOOD, **take or {})], **facts}), NOW)
    code = protection.reason.code if protection.reason else ""
    return code, protection.has_fresh_snapshot, protection.is_saved_at_notice


@pytest.mark.parametrize(
    ("take", "facts", "expected"),
    [
        ({}, {}, ("", True, True)),
        ({"fresh_until": NOW - 1}, {}, ("overdue", False, True)),
        ({"has_snapshot": False, "cost": None}, {}, ("too-young", False, None)),
        ({"has_snapshot": False, "fresh_until": NOW - 1}, {}, ("overdue", False, True)),
        ({}, {"takes": []}, ("too-young", False, None)),
        ({"failure": "full"}, {}, ("takes-fail", True, False)),
        ({"refusal": "gone"}, {}, ("not-restorable", True, False)),
        ({"changing_file": "rows.csv"}, {}, ("changing-files", True, True)),
        ({"changing_file": "rows.csv"}, {"terms": NoticeTerms(1)}, ("changing-files", True, False)),
        ({"failure": "away"}, {"silent_nodes": "n1"}, ("no-agent", True, False)),
        ({"failure": "no key"}, {"node_faults": {"n1": NO_KEY}}, ("node-cannot-read", True, False)),
        ({}, {"objection": UnprotectedReason("no-agent")}, ("no-agent", True, False)),
        ({}, {"has_runner": False}, ("no-runner", True, True)),
    ],
)
def test_each_condition_counts(take, facts, expected):
    assert verdict(take, **facts) == expected
    assert expected[0] in {"", *(SLURM_TEXTS.keys() & KUBERNETES_TEXTS.keys())}


@pytest.mark.parametrize(
    ("take", "terms", "code", "is_saved"),
    [
        ({}, NoticeTerms(29), "", False),
        ({"has_handler": True}, NoticeTerms(63), "", False),
        ({"has_handler": True}, NoticeTerms(64), "", True),
        ({"has_handler": True}, NoticeTerms(32, is_added=True), "", True),
        ({}, NoticeTerms(29, is_added=True), "", False),
        ({"cost": None}, NoticeTerms(0), "", False),
        ({}, None, "", None),
        ({}, NoticeTerms(30, restarts=False), "", True),
        ({}, NoticeTerms(29, restarts=False), "short-notice", False),
        ({"cost": None}, NoticeTerms(0, restarts=False), "short-notice", False),
    ],
)
def test_a_short_notice_ends_protection_only_if_the_scheduler_would_not_restart(take, terms, code, is_saved):
    assert verdict(take, terms=terms) == (code, True, is_saved)


def test_every_step_counts():
    slow = replace(GOOD, job="b", cost=SaveCost(100))
    assert protection_of(replace(FACTS, takes=[GOOD, slow]), NOW).needed_grace == 110
    assert protection_of(replace(FACTS, takes=[GOOD, replace(slow, cost=None)]), NOW).needed_grace is None
    assert verdict(takes=[GOOD, replace(slow, has_snapshot=False)])[:2] == ("too-young", False)
    assert verdict(takes=[GOOD, replace(slow, refusal="gone")])[0] == "not-restorable"


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize("seconds", [0.1, 40, 4000])
def test_the_grace_that_it_names_lets_the_save_begin(seconds, has_handler):
    take = replace(GOOD, cost=SaveCost(seconds, seconds / 2), has_handler=has_handler)
    grace = protection_of(ProtectionFacts([take]), NOW).needed_grace
    assert fits(StopNotice(NOW, NOW + grace, has_handler), take.cost, NOW + 3)


def test_many_faulty_nodes_give_one_short_reason():
    faults = {f"n{number}": NO_KEY for number in range(9)} | {"x": UnprotectedReason("node-cannot-restore")}
    assert fault_among(faults) == UnprotectedReason("node-cannot-read", "n0, n1, n2 and 6 more: no key")

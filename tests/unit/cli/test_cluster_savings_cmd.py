from __future__ import annotations

import json
import time

from cw_snapshot.cli.base.command import CommandContext
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.outcome_totals import fold_outcomes
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from tests.support.cli.fixtures import Run


def test_the_period_needs_a_unit(run: Run) -> None:
    refused = run("cluster", "savings", "--last", "30")
    assert refused.code == 2 and "30d" in refused.err


def test_outcomes_are_counted_whether_or_not_they_are_folded(run: Run, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(CommandContext, "prepare_state_dir", lambda _: None)  # it needs root
    store = DirectoryStore(tmp_path)
    now = time.time()
    count_outcome(store, CountedOutcome("a", "0", "not-saved", "late", now - 3 * 86400))
    fold_outcomes(store, now)
    count_outcome(store, CountedOutcome("b", "0", "not-saved", "late", now))
    words = ("cluster", "savings", "--state-dir", str(tmp_path))
    assert run(*words).out.split()[-3:] == ["not-saved", "late", "2"]
    outcomes = json.loads(run(*words, "--last", "1d", "--json").out)["outcomes"]
    assert outcomes == [{"outcome": "not-saved", "cause": "late", "count": 1}]

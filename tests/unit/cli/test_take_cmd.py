"""What `take` says before and after."""

from __future__ import annotations

from collections import Counter
from dataclasses import fields, replace
from pathlib import Path

import pytest

from cw_snapshot.cli.base.take_output import print_tree_plan, print_tree_report
from cw_snapshot.cli.take_cmd import pause_warning
from cw_snapshot.coordinator.node.phases.take_report import CollapseReport, TreeTakeReport
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.snapshot.preflight.prediction.collapse import CollapseResult
from cw_snapshot.snapshot.preflight.prediction.predict import (
    Calibration,
    ForkSize,
    MeasuredRates,
    PauseParts,
    Prediction,
    TreeSize,
    predict,
)
from tests.support.cli.fixtures import Run

FACTS = TreeSize(
    processes=2,
    threads=4,
    descriptors=20,
    connections=0,
    mappings=100,
    forks=(ForkSize(1 << 18, 0), ForkSize(0, 512, pinned_bytes=64 << 20)),
    private_bytes=2 << 30,
    shared_bytes=128 << 20,
    carried_bytes=0,
)
RATES = MeasuredRates(256 << 20, "earlier takes of this job", stored_share=0.25)
PREDICTED = predict(FACTS, Calibration(cores=2, measured=True), RATES)


def at(seconds: float) -> Prediction:
    """A prediction of such a pause."""
    nothing = PauseParts(*[0.0] * len(fields(PauseParts)))
    return replace(PREDICTED, parts=replace(nothing, base=seconds))


def test_a_pause_far_from_the_prediction() -> None:
    assert pause_warning(at(0.05), 0.2) == ""
    assert "predicted as 50 ms" in pause_warning(at(0.05), 0.4)
    assert pause_warning(at(2.0), 4.0) == ""
    assert pause_warning(None, 9.0) == pause_warning(PREDICTED, None) == ""


def test_a_plan_shows_the_parts(capsys: pytest.CaptureFixture[str]) -> None:
    would = CollapseReport(CollapseResult(candidates=512, growth_bytes=3 << 20, seconds=2.7), 0.3, 0.1)
    print_tree_plan(TreeTakeReport("llama", predicted=PREDICTED, collapsing=would))
    out = capsys.readouterr().out
    for text in (
        "2 processes",
        "4 threads",
        "20 descriptors",
        "100 mappings",
        "page tables of 1.0 GiB in 4 KiB pages",
        "512 huge pages",
        "64.0 MiB pinned memory",
        "128.0 MiB shared memory",
        "1.00 times as long as our reference machine",
        "at most 2.0 GiB extra",
        "2.1 GiB to read and hash, at most 2.1 GiB to store, about 544.0 MiB",
        "256.0 MiB/s (earlier takes of this job)",
        "pause 300 ms -> 100 ms",
        "at most 3.0 MiB more memory",
    ):
        assert text in out, text
    assert "TCP connections" not in out  # what costs nothing is left out


def test_a_report_compares(capsys: pytest.CaptureFixture[str]) -> None:
    report = TreeTakeReport("llama", snapshot="S", pause_seconds=0.3, predicted=at(0.25), durable_seconds=7.0)
    done = CollapseResult(
        candidates=3, collapsed=1, failed=Counter(EINVAL=2), stopped="memory is short", seconds=1.0
    )
    report.collapsing = CollapseReport(done, 0.4, 0.25)
    print_tree_report(report)
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["pause", "300", "ms", "predicted", "250", "ms"] in lines
    assert [
        "durable",
        "after",
        "7.0",
        "s",
        "predicted",
        *f"{PREDICTED.durable_seconds:.1f} s".split(),
    ] in lines
    assert any("EINVAL" in line for line in lines)
    assert any("short" in line for line in lines)
    print_tree_report(replace(report, pause_seconds=None))  # with --stop
    assert "predicted 250 ms" not in capsys.readouterr().out


def test_without_a_job(run: Run) -> None:
    assert run("take").code == 2
    assert run("take", "nobody").code == 6


@pytest.mark.parametrize(("word", "code"), [("fast", 6), ("auto", 6), ("small", 6), ("FAST", 2), ("zip", 2)])
def test_compression_by_its_documented_words(run: Run, word: str, code: int) -> None:
    assert run("take", "nobody", "--compression", word).code == code


def test_of_a_job_that_has_ended(run: Run, ended_job: JobRecord) -> None:
    done = run("take", "done")
    assert done.code == 6
    assert "done" in done.err


def test_what_is_for_one_node(run: Run, state: Path) -> None:
    job = ClusterJob("llama", 0, ["n1", "n2"], ["train"], "2026-01-02T03:04:05+00:00")
    ClusterJobStore(state).save(job)
    done = run("take", "llama", "--collapse")
    assert done.code == 2
    assert "nodes of a cluster" in done.err


def test_what_goes_together_with_a_notice(run: Run) -> None:
    for words in (["--notice-period", "5s"], ["--on-signal", "USR1", "--plan"], ["--on-signal", "KILL"]):
        assert run("take", "llama", *words).code == 2


@pytest.mark.parametrize("option", ["--between-steps", "--keep-communicators"])
def test_an_option_of_the_start_points_to_run(run: Run, option: str) -> None:
    refused = run("take", "llama", "--gpu", option)
    assert refused.code == 2 and "give it to `run`" in refused.err

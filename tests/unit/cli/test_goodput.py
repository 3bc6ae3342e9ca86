"""`goodput`, against published results and closed formulas."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.cluster.mirror_states import MirrorState
from cw_snapshot.coordinator.policy.goodput import models
from cw_snapshot.coordinator.policy.goodput.examples import EXAMPLES
from cw_snapshot.coordinator.policy.goodput.inputs import GoodputInputsError, parse_inputs
from cw_snapshot.coordinator.policy.goodput.measured import inputs_from_mirrors
from cw_snapshot.coordinator.records.recovery_history import PastRecovery, add_recoveries
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.recovery.accounting import same_step_costs
from cw_snapshot.coordinator.recovery.reports import RecoverReport
from cw_snapshot.coordinator.recovery.same_step import SameStepReport
from tests.support.cli.fixtures import Run

GOODPUT = ("goodput",)
MIX = "checkpoints+migration"
ONLY_CHECKPOINTS = {"example": "gold", "migration_share": "0%"}
Ask = Callable[..., Any]


def lines(values: dict[str, Any]) -> str:
    return "".join(f"{name}: {value}\n" for name, value in values.items())


@pytest.fixture
def ask(run: Run, tmp_path: Path) -> Ask:
    """The document for a file with these inputs, and its results by strategy."""

    def answer(**values: object) -> Any:
        (file := tmp_path / "fleet.yaml").write_text(lines(values))
        document = run(*GOODPUT, str(file), "--json").json
        return document | {result["strategy"]: result for result in document["results"]}

    return answer


def test_hourly_failures_take_818_or_405_minutes(ask: Ask) -> None:
    found = ask(example="hourly")
    for name, minutes, failures in (("checkpoints", 818, 12.8), (MIX, 405, 6.2)):
        simulated = found[name]["simulated"]
        assert simulated["wall_seconds"] / 60 - 400 == pytest.approx(minutes - 400, rel=0.03)
        assert simulated["failures"] == pytest.approx(failures, rel=0.03)
    edited = ask(example="hourly", checkpoint_restart="24m")
    assert edited["checkpoints"]["simulated"]["wall_seconds"] / 60 == pytest.approx(780, rel=0.03)
    assert edited["inputs"]["checkpoint_restart"]["origin"] == "yours"
    assert (len(found["published"]), edited["published"]) == (2, [])


@pytest.mark.parametrize(
    ("example", "linear", "simulated"),
    [("gold", [0.137, 0.028], [0.129, 0.0273]), ("silver", [0.285, 0.103], [0.239, 0.095])],
)
def test_losses_at_4096_gpus(ask: Ask, example: str, linear: list[float], simulated: list[float]) -> None:
    """Only the linear losses are published. The others are a failure's cost / (mtbf + its downtime)."""
    found = ask(example=example)
    pair = [found["checkpoints"], found[MIX]]
    assert [r["linear"]["loss"] for r in pair] == pytest.approx(linear, rel=0.005)
    assert [r["simulated"]["loss"] for r in pair] == pytest.approx(simulated, rel=0.03)


def test_the_published_monthly_cost(ask: Ask) -> None:
    found = ask(**ONLY_CHECKPOINTS, gpus=1024, checkpoint_interval="90m", checkpoint_restart="20m")
    assert found["checkpoints"]["linear"]["cost_per_month"] == pytest.approx(307_000, rel=0.005)


def test_the_simulation_agrees_with_the_exact_formula(ask: Ask) -> None:
    found = ask(**ONLY_CHECKPOINTS, mtbf="100m", checkpoint_pause="4m", checkpoint_lag="9m")
    saves_between_failures = math.exp(-9 / 100) / math.expm1((25 + 4) / 100)
    exact = 1 - 25 * saves_between_failures / (100 + 3.7)
    simulated = found["checkpoints"]["simulated"]
    assert abs(simulated["loss"] - exact) < 2 * simulated["margin"] < 0.01


def test_optimal_is_dalys_interval_for_the_failures_that_no_move_avoids(ask: Ask) -> None:
    found = ask(mtbf="6h", checkpoint_pause="5m", migration_share="75%", snapshot_interval="off")
    minutes = [found[name]["interval_seconds"] / 60 for name in ("checkpoints", MIX)]
    assert minutes == pytest.approx([56.7, 116.7], rel=0.005)


def test_same_step_without_rollbacks_agrees_with_the_exact_formula(ask: Ask) -> None:
    """No work is undone, so failures fall evenly on the intervals, which the hook makes 63 minutes long."""
    same_step = {"same_step_rollbacks": "0%", "same_step_catch_up": "20%", "same_step_recomputed": "25%"}
    same_step |= {"same_step_overhead": "3%", "mirror_overhead": "2%"}
    same_step |= {"same_step_rescue": "1m", "mirror_steps": "3"}
    takes = {"snapshot_interval": "1h", "snapshot_pause": "0s", "snapshot_lag": "0s"}
    found = ask(**ONLY_CHECKPOINTS, **same_step, **takes, mtbf="100m", snapshot_restart="6m", step="2m")
    simulated, linear = (found["same-step"][model] for model in ("simulated", "linear"))
    exact = 1 - 100 / (100 + 6 + 1 + 0.4 * 63 / 2 + 4 * 2) / 1.05
    assert abs(simulated["loss"] - exact) < 2 * simulated["margin"] < 0.005
    assert simulated["parts"]["hook"] == pytest.approx(0.05 * (1 - simulated["loss"]))
    assert linear["loss"] == pytest.approx(1 - (1 - (6 + 1 + 0.4 * 60 / 2 + 4 * 2) / 100) / 1.05)


def test_same_step_takes_less_often_and_some_failures_still_roll_back(ask: Ask) -> None:
    fleet = {"mtbf": "6h", "snapshot_pause": "5m", "migration_share": "0%", "checkpoint_interval": "off"}
    free = {"same_step_catch_up": "0%", "same_step_recomputed": "0%", "step": "0s", "failed_takes": "0%"}
    found = ask(**fleet, **free, same_step_rollbacks="25%")["same-step"]
    assert found["interval_seconds"] / 60 == pytest.approx(116.7, rel=0.005)
    redone = 0.25 * (116.7 / 2 + 5) / 360
    assert found["linear"]["parts"]["redone"] == pytest.approx(redone, rel=0.01)
    assert found["simulated"]["parts"]["redone"] == pytest.approx(redone, rel=0.1)


def past(job: str, at: float, replay: SameStepReport | None) -> PastRecovery:
    """1,000 s after its snapshot, the job was down for 400 s, of which 20 s were the rescue."""
    report = RecoverReport(job, same_step=replay, since_snapshot_seconds=1000, phase_seconds={"rescue": 20})
    report.death_to_running_seconds = 160
    report.death_to_first_step_seconds = 400
    return PastRecovery(at, job, 2, 0, 0, 0, same_step_costs(report, 400))


def test_recorded_recoveries_replace_the_assumptions(run: Run, state: Path, tmp_path: Path) -> None:
    replay = SameStepReport(step=99, skipped_steps=80, computed_steps=19, steps_lost=1)
    rollback = SameStepReport(reason="no replica")
    state.mkdir(mode=0o700)
    outcomes = [("a1", replay), ("a2", replay), ("a1", rollback), ("b", rollback), ("c", None)]
    add_recoveries(DirectoryStore(state), [past(job, at, one) for at, (job, one) in enumerate(outcomes)])
    (file := tmp_path / "fleet.yaml").write_text("work: 1d\nmirror_steps: 7")

    def measured(jobs: str) -> dict[str, str]:
        inputs = run("goodput", str(file), "--measured", jobs, "--json").json["inputs"]
        return {name: one["value"] for name, one in inputs.items() if one["origin"] == "measured"}

    assert measured("a*") == {
        "same_step_rollbacks": "40.00%",
        "snapshot_restart": "220.000s",
        "coordinator_restart": "0s",
        "same_step_rescue": "20.000s",
        "step": "10.000s",
        "same_step_recomputed": "20.00%",
        "same_step_catch_up": "5.00%",
    }
    assert measured("b").keys() == {
        "same_step_rollbacks",
        "snapshot_restart",
        "coordinator_restart",
        "same_step_rescue",
    }
    assert run("goodput", "--measured", "c", "--json").json["code"] == "nothing-measured"


def test_a_mirrors_stall_counts_only_against_a_known_step() -> None:
    working = MirrorState("", 1, every_steps=2, most_steps_again=3, stall_seconds=0.2)
    mirrors = [working, MirrorState("no room", 1, every_steps=1, stall_seconds=9)]
    found = {name: one.value for name, one in inputs_from_mirrors(mirrors, 5).items()}
    assert found == {"mirror_steps": "3", "mirror_overhead": "2.00%"}
    assert inputs_from_mirrors(mirrors, None).keys() == {"mirror_steps"}


def test_the_coordinator_and_failed_takes_cost_more_with_more_nodes(ask: Ask) -> None:
    """With twice the nodes, one take in four succeeds."""
    costs = {"coordinator_pause": "5s@256", "coordinator_restart": "20s@256", "failed_takes": "50%@256"}
    result = ask(**ONLY_CHECKPOINTS, **costs, snapshot_interval="1h", mtbf="100000s")["snapshots"]
    parts = result["linear"]["parts"]
    assert parts["pauses"] == pytest.approx(4 * (40 + 10) / 3600)
    assert parts["restarts"] == pytest.approx((360 + 40) / 100_000)
    assert parts["redone"] == pytest.approx((1800 + 4 * 300 + 3 * 60) / 100_000)
    assert result["simulated"]["loss"] == pytest.approx(result["linear"]["loss"], rel=0.1)


@pytest.mark.slow
def test_the_guide_shows_todays_results(run: Run, ask: Ask) -> None:
    guide = (Path(__file__).parents[3] / "docs/guides/goodput.md").read_text()
    default = run("goodput").out.split("\n\n")[1]
    rows = []
    for nodes in (8, 128, 512, 1024, 2048):
        job = {"gpus": 8 * nodes, "migration_share": "0%", "spares": 0, "wait_without_spare": "0s"}
        plain = ask(**job)
        tuned = ask(
            **job, checkpoint_pause="5s", checkpoint_lag="1m", snapshot_lag="1m", snapshot_restart="3m"
        )
        results = [
            plain["checkpoints"],
            tuned["checkpoints"],
            plain["snapshots"],
            tuned["snapshots"],
            tuned["same-step"],
        ]
        losses = [100 * result["simulated"]["loss"] for result in results]
        cells = [f"**{loss:.1f} %**" if loss == min(losses) else f"{loss:.1f} %" for loss in losses]
        rows.append(f"| {nodes:,} | {' | '.join(cells)} |")
    sizes = "\n".join(rows)
    if default not in guide or sizes not in guide:
        pytest.fail(f"put these into the guide, and check its text and README:\n{default}\n\n{sizes}")


def test_takes_do_not_overlap(ask: Ask) -> None:
    eager, possible = (ask(snapshot_interval=every, snapshot_lag="5m", work="3d") for every in ("1m", "5m"))
    assert eager["snapshots"] == possible["snapshots"]


def test_a_time_without_a_unit_is_pointed_out(ask: Ask) -> None:
    notes = ask(work="1d", mtbf="50000@4096", checkpoint_restart=15, snapshot_lag=0, spares=3)["notes"]
    assert "these inputs have no unit, and were read as seconds: mtbf, checkpoint_restart" in notes


def test_spares_run_out_and_cost(ask: Ask) -> None:
    fleet = {**ONLY_CHECKPOINTS, "mtbf": "1d", "work": "300d", "wait_without_spare": "30m"}
    none, two, many = (ask(**fleet, spares=count)["checkpoints"] for count in (0, 2, 128))
    for model in ("simulated", "linear"):
        waiting = [r[model]["parts"]["waiting"] for r in (none, two, many)]
        assert waiting == pytest.approx([1 / 48, 0.2 / 48, 0], rel=0.06, abs=1e-9)
        assert many[model]["parts"]["spares"] == pytest.approx(0.2)
        assert two[model]["loss"] < none[model]["loss"] < many[model]["loss"]
    assert ask(**fleet, spares=128, spare_cost="0%")["checkpoints"]["linear"]["parts"]["spares"] == 0


@pytest.mark.parametrize(
    ("values", "best"),
    [
        ({"checkpoint_pause": "1s", "migration_pause": "1h"}, {"checkpoints"}),
        ({"checkpoint_pause": "9m", "migration_pause": "2h"}, {"snapshots"}),
        ({"checkpoint_pause": "9m"}, {"snapshots+migration"}),
        ({"migration_share": "100%", "checkpoint_interval": "1h", "snapshot_interval": "1h"}, {"migration"}),
        ({"same_step_rollbacks": "10%", "migration_pause": "1h"}, {"same-step"}),
        ({"same_step_rollbacks": "10%", "same_step_overhead": "5%"}, {"snapshots+migration"}),
        ({"example": "hourly"}, {MIX, "migration"}),
        ({"mtbf": "1s", "work": "1m", "migration_share": "0%"}, set()),
    ],
)
def test_who_loses_least(ask: Ask, values: dict[str, str], best: set[str]) -> None:
    assert set(ask(**{"same_step_rollbacks": "100%"} | values)["least"]) == best


def test_the_seed_decides(ask: Ask) -> None:
    first, again, other = (ask(**ONLY_CHECKPOINTS, seed=seed)["results"] for seed in (5, 5, 6))
    assert first == again != other


@pytest.mark.parametrize("example", EXAMPLES)
def test_every_output_labels_the_inputs_and_needs_no_root(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, example: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    printed = run(*GOODPUT, "--example", example, "--print-inputs").out
    (file := tmp_path / "fleet.yaml").write_text(printed)
    text = run(*GOODPUT, str(file)).out
    inputs = run(*GOODPUT, str(file), "--print-inputs", "--json").json["inputs"]
    for name, i in EXAMPLES[example].items():
        assert f"{name}: {i.value} # {i.origin}: {i.source}" in " ".join(printed.split())
        assert f"{name} {i.value} {i.origin} {i.source}" in " ".join(text.split())
        assert inputs[name]["origin"] == i.origin
    assert inputs["migration_pause"]["origin"] == ("assumption" if example == "fleet" else "fitted")
    assert "has not been measured on GPUs" in text
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("gpus: 0\nspare: 1", ":2: spare: there is no such field here; is spares meant?"),
        ("gpus: 8\ngpus: 9", ":2: gpus: appears twice"),
        ("work: 1h30m", "write 90m"),
        ("gpus: [8]", "must be one plain value"),
        ("migration_share: 101%", "from 0% to 100%"),
        ("mtbf: 1s", "shorten `work`"),
        ("mtbf: 50000@8", "fails every 97.7 s"),
        ("snapshot_interval: Off", "or write optimal or off"),
        ("example: gold\ncheckpoint_interval: off\nmigration_share: 0%", "nothing to compare"),
        ("gpus: !!bool x", "does not fit its `!!` tag"),
        ("gpus: !!timestamp x", "does not fit its `!!` tag"),
        ("", "must have lines"),
        pytest.param("#" * 20_000, "larger than 16 KiB", id="large"),
    ],
)
def test_bad_inputs_are_explained(run: Run, tmp_path: Path, text: str, message: str) -> None:
    (file := tmp_path / "fleet.yaml").write_text(text)
    done = run(*GOODPUT, str(file))
    assert done.code == 2
    assert message in done.err


def test_a_file_and_an_example_are_refused_together(run: Run) -> None:
    assert run(*GOODPUT, "--example", "gold", "f", "--json").json["code"] == "usage"


_EDGES = ["0", "1", "9999", "365000d", "1ms", "0%", "100%", "off", "1h@1", "nan", "-1", "{}", "!!bool x"]


@settings(derandomize=True, deadline=None, max_examples=400, suppress_health_check=list(HealthCheck))
@given(
    st.dictionaries(st.sampled_from([*EXAMPLES["fleet"]]), st.sampled_from(_EDGES), max_size=2),
    st.just("") | st.text(max_size=8),
)
def test_any_file_is_refused_or_gives_shares(values: dict[str, str], rest: str) -> None:
    with suppress(GoodputInputsError), pytest.MonkeyPatch.context() as patch:
        patch.setattr(models, "_SAMPLE", 1)
        for result in models.compare_strategies(
            parse_inputs(lines({"work": "1d"} | values) + rest, Path("f")).fleet()
        ):
            assert all(0 <= e.loss < 1 for e in (result.simulated, result.linear) if e)

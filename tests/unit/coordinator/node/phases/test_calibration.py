"""The machine's pace is measured once, again after a while, and anew after a boot."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.phases import calibration as machine
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.preflight.prediction import calibration
from cw_snapshot.snapshot.preflight.prediction.predict import Calibration

SLOW = Calibration(
    page_seconds=9e-8, byte_seconds=9e-10, look_seconds=9e-6, cores=calibration.cores(), measured=True
)


@pytest.fixture
def measured(monkeypatch: pytest.MonkeyPatch) -> list[Calibration]:
    """What the next measurements find, the next one last."""
    found = [replace(SLOW, page_seconds=5e-8, look_seconds=20e-6), SLOW]
    monkeypatch.setattr(calibration, "measure", found.pop)
    return found


def test_it_is_kept_for_a_while(
    tmp_path: Path, measured: list[Calibration], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert machine.current_calibration(tmp_path / "state") == SLOW
    assert machine.current_calibration(tmp_path / "state") == SLOW
    assert len(measured) == 1
    monkeypatch.setattr(machine, "AGAIN_AFTER_SECONDS", 0.0)
    assert machine.current_calibration(tmp_path / "state") == replace(
        SLOW, page_seconds=5e-8
    )  # the best of both
    assert not measured


def test_the_first_measurements_follow_each_other_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So that one busy moment does not rule the predictions of ten minutes."""
    monkeypatch.setattr(calibration, "measure", lambda: SLOW)
    path = tmp_path / "machine.json"
    machine.current_calibration(tmp_path)
    for seconds, count in ((4, 1), (6, 2), (6, 2), (21, 3), (81, 4), (321, 5), (601, 6)):
        document = json.loads(path.read_text())
        path.write_text(json.dumps({**document, "at": since_boot() - seconds}))
        machine.current_calibration(tmp_path)
        assert json.loads(path.read_text())["count"] == count, seconds


def since_boot() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@pytest.mark.parametrize("spoilt", ["boot", "cores", "schema", "text", "field"])
def test_it_is_measured_anew(
    tmp_path: Path, measured: list[Calibration], monkeypatch: pytest.MonkeyPatch, spoilt: str
) -> None:
    machine.current_calibration(tmp_path)
    path = tmp_path / "machine.json"
    document = json.loads(path.read_text())
    if spoilt == "boot":
        monkeypatch.setattr(procfs, "boot_id", lambda: "another")
    elif spoilt == "cores":
        document["pace"]["cores"] += 1
    elif spoilt == "field":
        del document["pace"]["byte_seconds"]
    else:
        document["schema"] = "another"
    path.write_text("{" if spoilt == "text" else json.dumps(document))
    assert machine.current_calibration(tmp_path).page_seconds == 5e-8


def test_a_state_directory_that_is_full(
    tmp_path: Path, measured: list[Calibration], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(machine, "write_json", full)
    assert machine.current_calibration(tmp_path) == SLOW


def test_where_nothing_can_be_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused() -> Calibration:
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(calibration, "measure", refused)
    assert not machine.current_calibration(tmp_path).measured
    assert not (tmp_path / "machine.json").exists()


def test_a_measurement() -> None:
    """Of this machine, whatever it is: between a tenth and a hundred times of the usual."""
    found, usual = calibration.measure(), Calibration()
    for name in ("page_seconds", "byte_seconds", "look_seconds"):
        assert getattr(usual, name) / 10 < getattr(found, name) < 100 * getattr(usual, name), name
    assert found.measured
    assert found.cores >= 1


def test_a_disturbed_fork_does_not_make_pages_cheap() -> None:
    """The best pace is kept until the next boot: one of nothing would rule all predictions."""
    calm = calibration.page_seconds(0.0002, 0.004)
    assert 0.8 * calm < calibration.page_seconds(0.005, 0.004) < calm

"""Measure how fast this machine does the work of a take, to predict pauses. The result is kept in the state
directory until the next boot.

Other load can only slow a measurement, so the fastest one counts. Measurements are repeated, at short
intervals at first, so one from a busy moment is soon replaced.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.records.directory import (
    StateDamagedError,
    make_private_dir,
    read_json,
    write_json,
)
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.preflight.prediction import calibration
from cw_snapshot.snapshot.preflight.prediction.predict import Calibration

_SCHEMA = "cw-snapshot/machine/1"
_NAMES = tuple(field.name for field in fields(Calibration))
_FIRST_INTERVAL_SECONDS = 5.0
_INTERVAL_FACTOR = 4
AGAIN_AFTER_SECONDS = 600.0
"""The longest time between two measurements of this machine's speed; the first ones after boot follow each
other sooner.
"""


@dataclass(frozen=True, slots=True)
class _SavedCalibration:
    pace: Calibration
    at: float
    """When this machine's speed was last measured, in seconds of CLOCK_BOOTTIME."""
    count: int
    """How many times this machine's speed has been measured since boot."""

    @property
    def holds_until(self) -> float:
        exponent = min(self.count - 1, 10)  # bounded, so that the power can't overflow
        interval = _FIRST_INTERVAL_SECONDS * float(_INTERVAL_FACTOR) ** exponent
        return self.at + min(interval, AGAIN_AFTER_SECONDS)


def current_calibration(state_dir: Path) -> Calibration:
    """Return the fastest timings measured on this machine since boot, from which a take's pause is predicted;
    measure again first if that is due. If measuring fails, return earlier or default timings, because a
    failed prediction must not fail a take.
    """
    path = state_dir / "machine.json"
    boot = procfs.boot_id()
    now = runtime.boottime()
    try:
        saved = _saved(read_json(path), boot)
    except StateDamagedError as error:
        log_dropped(error)
        saved = None  # will be rewritten
    if saved is not None and now < saved.holds_until:
        return saved.pace
    try:
        pace = calibration.measure()
    except OSError as error:
        log_dropped(error)
        return saved.pace if saved else replace(Calibration(), cores=calibration.cores())
    if saved is not None:
        pace = best(saved.pace, pace)
    try:
        make_private_dir(state_dir)
        count = saved.count + 1 if saved else 1
        document = {"schema": _SCHEMA, "boot": boot, "at": now, "count": count, "pace": asdict(pace)}
        write_json(path, document)
    except OSError as error:
        log_dropped(error)
        return pace
    return pace


def best(first: Calibration, second: Calibration) -> Calibration:
    """Combine two measurements of this machine's speed, taking the shorter time for each thing measured."""
    return replace(
        first,
        page_seconds=min(first.page_seconds, second.page_seconds),
        byte_seconds=min(first.byte_seconds, second.byte_seconds),
        look_seconds=min(first.look_seconds, second.look_seconds),
    )


def _saved(document: Any, boot: str) -> _SavedCalibration | None:
    """Parse the saved measurement of this machine's speed. Return None if it is invalid, from an earlier
    boot, or from a different number of cores.
    """
    try:
        if document["schema"] != _SCHEMA or document["boot"] != boot:
            return None
        pace = Calibration(**{name: document["pace"][name] for name in _NAMES})
        saved = _SavedCalibration(pace, float(document["at"]), int(document["count"]))
    except (KeyError, TypeError, ValueError) as error:
        log_dropped(error)
        return None
    return saved if pace.cores == calibration.cores() else None

"""Reads and prints the YAML input file of `cw-snapshot goodput`, the simulator of GPU time lost to
failures.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.config.input_files import GOODPUT
from cw_snapshot.coordinator.config.settings import parse_duration
from cw_snapshot.coordinator.config.strict_yaml import YamlError, key_lines, read_yaml
from cw_snapshot.coordinator.policy.goodput.examples import EXAMPLES, PUBLISHED, GoodputInput, PublishedResult
from cw_snapshot.coordinator.policy.goodput.models import MAX_FAILURES, Fleet
from cw_snapshot.errors import CwError, ExitCode

_LONGEST = timedelta(days=365_000)


class GoodputInputsError(CwError):
    """The goodput inputs in {path} can't be used.

    Fix: correct the listed errors. `cw-snapshot goodput --print-inputs` prints a file to
    start from; it is not a policy file.
    """

    code = "goodput-inputs"
    exit_code = ExitCode.USAGE


def _count(text: str, least: int = 1, most: int = 10_000_000) -> int:
    if not re.fullmatch(r"\d{1,10}", text) or not least <= int(text) <= most:
        raise ValueError(f"{text!r} is not a whole number from {least} to {most}")
    return int(text)


def _price(text: str) -> float:
    if not re.fullmatch(r"\d{1,9}(\.\d+)?", text):
        raise ValueError(f"{text!r} is not a number such as 2.50")
    return float(text)


def _share(text: str) -> float:
    if not re.fullmatch(r"(100(\.0+)?|\d\d?(\.\d+)?) ?%", text):
        raise ValueError(f"{text!r} is not a share from 0% to 100%")
    return float(text[:-1]) / 100


def _seconds(text: str, least: int = 0) -> float:
    seconds = parse_duration(text, _LONGEST).total_seconds()
    if seconds < least:
        raise ValueError(f"{text!r} is shorter than {least} s")
    return seconds


def _interval(text: str) -> float | str:
    try:
        return text if text in ("optimal", "off") else _seconds(text, 1)
    except ValueError as error:
        raise ValueError(f"{error}; or write optimal or off") from error


def _at_size(parse: Callable[[str], float], text: str) -> tuple[float, int | None]:
    """Parse a value that may be followed by `@` and the size of the job for which it holds."""
    value_text, at_sign, size_text = text.partition("@")
    value = parse(value_text.strip())
    size = _count(size_text.strip()) if at_sign else None
    return value, size


def _word(words: tuple[str, ...], text: str) -> str:
    if text not in words:
        raise ValueError(f"{text!r} is not one of {', '.join(words)}")
    return text


_FIELDS: Mapping[str, tuple[Callable[[str], Any], str]] = {
    "example": (partial(_word, tuple(EXAMPLES)), "Supplies the inputs that this file leaves out"),
    "gpus": (_count, "GPUs of the job, without spares"),
    "gpus_per_node": (_count, "GPUs of one node"),
    "gpu_hour_price": (_price, "Price of one GPU for an hour, in any currency"),
    "work": (partial(_seconds, least=1), "Run time without failures or pauses"),
    "mtbf": (
        partial(_at_size, partial(_seconds, least=1)),
        "Mean time between failures: of this job (8h), or of so many GPUs (50000h@8)",
    ),
    "arrivals": (
        partial(_word, ("exponential", "uniform")),
        "Times between failures: exponential, or uniform within 25% of the mean",
    ),
    "checkpoint_interval": (_interval, "Work between the job's own checkpoints: a duration, optimal or off"),
    "checkpoint_pause": (_seconds, "How long a checkpoint stops the job"),
    "checkpoint_lag": (_seconds, "From the end of that pause until the checkpoint survives a failure"),
    "checkpoint_restart": (_seconds, "From a failure to the first step of a new start, with detection"),
    "snapshot_interval": (_interval, "Work between snapshots: a duration, optimal or off"),
    "snapshot_pause": (_seconds, "How long a take stops the job"),
    "snapshot_lag": (_seconds, "From the end of that pause until the snapshot survives a failure"),
    "snapshot_restart": (_seconds, "From a failure to the first step after a restore, with detection"),
    "coordinator_pause": (
        partial(_at_size, _seconds),
        "What the coordinator adds to snapshot_pause: in this job (0s), or with so many nodes (2s@2048)",
    ),
    "coordinator_restart": (partial(_at_size, _seconds), "The same for snapshot_restart"),
    "failed_takes": (
        partial(_at_size, _share),
        "Takes that pause the job and then fail: of this job (1%), or with so many nodes (1%@2048)",
    ),
    "same_step_catch_up": (_share, "Time to skip a step in a replay, as a share of computing it"),
    "same_step_rollbacks": (
        _share,
        "Failures that end in a rollback despite same-step; 100% turns same-step off",
    ),
    "same_step_overhead": (_share, "How much longer same-step makes every step"),
    "same_step_recomputed": (_share, "Steps since the snapshot that a replay must compute, not skip"),
    "same_step_rescue": (_seconds, "What the rescue and installing its state add to snapshot_restart"),
    "mirror_overhead": (_share, "How much longer the mirror makes every step; 0% without --mirror"),
    "mirror_steps": (
        partial(_count, least=0),
        "Steps by which the mirror is behind at a failure; 0 without --mirror",
    ),
    "step": (_seconds, "One training step, which same-step computes again after a failure"),
    "migration_share": (_share, "Failures that a migration avoids, so that no work is redone"),
    "migration_pause": (_seconds, "How long a migration stops the job"),
    "spares": (
        partial(_count, least=0, most=100_000),
        "Spare nodes; each failure or migration uses one spare",
    ),
    "spare_cost": (_share, "Share of a spare's price that you bear: less if it runs preemptible work"),
    "spare_refill": (_seconds, "Time until a used spare is replaced"),
    "wait_without_spare": (_seconds, "Extra time to get a node when no spare is left"),
    "seed": (partial(_count, least=0, most=2**32), "The same seed and inputs give the same result"),
}
"""The parser and the description of each input, by its name."""


@dataclass(frozen=True, slots=True)
class GoodputInputs:
    """The inputs of the goodput simulator: those of a built-in example, with the user's changes applied."""

    example: str
    values: Mapping[str, GoodputInput]

    def fleet(self) -> Fleet:
        """Parse the inputs, and scale those that were given for another size (`VALUE@SIZE`) to this job."""
        parsed = {name: _parse(name, goodput_input.value) for name, goodput_input in self.values.items()}
        nodes = parsed["gpus"] / parsed["gpus_per_node"]
        for name in ("coordinator_pause", "coordinator_restart"):
            seconds, size = parsed[name]
            parsed[name] = seconds * nodes / (size or nodes)
        share, size = parsed["failed_takes"]
        parsed["failed_takes"] = 1 - (1 - share) ** (nodes / (size or nodes))  # any node can fail a take
        seconds, gpus = parsed.pop("mtbf")
        return Fleet(mtbf=seconds * gpus / parsed["gpus"] if gpus else seconds, **parsed)

    def with_measured(self, measured: Mapping[str, GoodputInput]) -> GoodputInputs:
        """Return these inputs with the measured ones in place of all that the user has not changed."""
        users_inputs = {
            name: goodput_input
            for name, goodput_input in self.values.items()
            if goodput_input.origin == "yours"
        }
        return GoodputInputs(self.example, {**self.values, **measured, **users_inputs})

    def published(self) -> tuple[PublishedResult, ...]:
        """Return the results that others have published for this built-in example; none if the user has
        changed any input but the random seed.
        """
        changed = {
            name
            for name, goodput_input in self.values.items()
            if goodput_input.origin in ("yours", "measured")
        }
        return () if changed - {"seed"} else PUBLISHED.get(self.example, ())

    def without_unit(self) -> list[str]:
        """Return the names of the simulator's inputs that are durations and were given without a unit. They
        are read as seconds, which the user may not have meant.
        """
        texts_without_size = {
            name: goodput_input.value.partition("@")[0] for name, goodput_input in self.values.items()
        }
        return [name for name, text in texts_without_size.items() if _is_duration_without_unit(name, text)]

    def to_yaml(self) -> str:
        descriptions = {name: description for name, (_, description) in _FIELDS.items()}
        lines = [
            "# Edit, then run: cw-snapshot goodput FILE",
            f"\n# {descriptions['example']}\nexample: {self.example}",
        ]
        for name, goodput_input in self.values.items():
            entry = f"{name}: {goodput_input.value}"
            provenance = f"{goodput_input.origin}: {goodput_input.source}"
            lines.append(f"\n# {descriptions[name]}\n{entry:29} # {provenance}")
        return "\n".join(lines)


def read_inputs(path: Path) -> GoodputInputs:
    """Read and check a file of goodput inputs.

    :raises GoodputInputsError: lists all errors.
    """
    try:
        text = GOODPUT.read(path).decode()
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "is not UTF-8 text"
        raise GoodputInputsError(path=path, evidence=[f"{path}: {why}"]) from error
    return parse_inputs(text, path)


def parse_inputs(text: str, path: Path) -> GoodputInputs:
    """Parse the YAML inputs of the goodput simulator. A value that equals the built-in example's keeps the
    example's note on where it comes from, so one chosen to match a published result is still marked as such.

    :raises GoodputInputsError: lists all errors.
    """

    def error_line(line: int | None, *words: object) -> str:
        location = f"{path}:{line}" if line else path
        return ": ".join(map(str, (location, *words)))

    try:
        root, fields = read_yaml(text)
    except YamlError as error:
        mistakes = [error_line(line, *place, what) for line, place, what in error.mistakes]
        raise GoodputInputsError(path=path, evidence=mistakes) from error
    if not isinstance(fields, dict):
        raise GoodputInputsError(path=path, evidence=[error_line(1, "must have lines such as `gpus: 512`")])
    line_numbers = key_lines(root)
    mistakes = []
    for name, value in fields.items():
        try:
            _parse(str(name), value)
        except ValueError as error:
            mistakes.append(error_line(line_numbers.get(name), name, error))
    if mistakes:
        raise GoodputInputsError(path=path, evidence=mistakes)
    example = fields.pop("example", "fleet")
    values = dict(EXAMPLES[example])
    for name, value in fields.items():
        if _parse(name, value) != _parse(name, values[name].value):
            values[name] = GoodputInput("".join(value.split()), "yours", f"instead of {values[name].value}")
    inputs = GoodputInputs(example, values)
    problem = _problem(inputs.fleet())
    if problem:
        raise GoodputInputsError(path=path, evidence=[error_line(None, problem)])
    return inputs


def _parse(name: str, value: object) -> Any:
    if name not in _FIELDS:
        similar_names = get_close_matches(name, _FIELDS, 1)
        raise ValueError(
            "there is no such field here" + (f"; is {similar_names[0]} meant?" if similar_names else "")
        )
    if not isinstance(value, str):
        raise ValueError("must be one plain value")
    parse, _ = _FIELDS[name]
    return parse(value)


def _is_duration_without_unit(name: str, text: str) -> bool:
    # Only in a duration does a number mean the same with an `s` appended. Zero needs no unit.
    try:
        return float(text) > 0 and _parse(name, text) == _parse(name, f"{text}s")
    except ValueError:
        return False


def _problem(fleet: Fleet) -> str | None:
    failures = fleet.work / fleet.mtbf
    if failures > MAX_FAILURES:
        return (
            f"the job fails every {fleet.mtbf:,.1f} s, or {failures:.0f} times, and the limit is "
            f"{MAX_FAILURES}: check `mtbf`, or shorten `work`"
        )
    if fleet.checkpoint_interval == fleet.snapshot_interval == "off" and not fleet.migration_share:
        return "nothing to compare: both intervals are off, and migration_share is 0%"
    return None

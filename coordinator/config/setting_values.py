"""Parsers of the values of settings and options. Each raises ValueError with a message for the user."""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot._system.given_path import given_path
from cw_snapshot.coordinator.host.logs.setup import LEVELS
from cw_snapshot.storage.backends.schemes import is_mistyped_bucket
from cw_snapshot.storage.format.compression import Compression

PREFIX = "CW_SNAPSHOT_"
_NUMBER = r"(\d[\d_]*(?:\.\d*)?(?:[eE][+-]\d+)?)"
"""Matches a decimal number, also in YAML's forms 1_800 and 1.8e+3."""
_DURATION = re.compile(_NUMBER + r"\s*(ms|[smhdw]|(?:sec|second|min|minute|hr|hour|day|week)s?|)")
_UNIT_SECONDS = {"ms": 0.001, "": 1, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_LONGEST = timedelta(days=365)
_LARGEST = 1 << 60
_SIZE = re.compile(_NUMBER + r"\s*([KMGTP]?)(?:i?B|(?<=[KMGTP])i)?", re.IGNORECASE)
_SIZE_STEPS = ("", "K", "M", "G", "T", "P")


def parse_duration(text: Any, longest: timedelta = _LONGEST) -> timedelta:
    """Parse a duration: `500ms`, `5s`, `2m`, `1h`, `1d`, `1w`, `7days` or a plain number of seconds.

    :raises ValueError: for anything else, and for more than `longest`.
    """
    match = _DURATION.fullmatch(str(text).strip())
    if not match:
        raise ValueError(
            f"{text!r} is not a duration such as 500ms, 5s, 2m or 7d{_suggest_duration(str(text).strip())}"
        )
    number, unit = match.groups()
    if unit not in _UNIT_SECONDS:
        unit = unit[0]  # a word, such as "days"
    seconds = float(number) * _UNIT_SECONDS[unit]
    if seconds > longest.total_seconds():
        raise ValueError(f"{text!r} is longer than {longest.days} days")
    return timedelta(seconds=seconds)


def _suggest_duration(text: str) -> str:
    """For a rejected duration such as `1h30m` or `1:30:00`, return a hint for the error message that gives it
    in one unit ("; write 90m"). Return "" for any other text.
    """
    clock = re.fullmatch(r"(\d{1,4}):(\d\d)(?::(\d\d))?", text)
    if clock:
        first, second, third = (int(part or 0) for part in clock.groups())
        has_three_parts = clock[3] is not None
        if has_three_parts:
            return f"; write {_in_one_unit(3600 * first + 60 * second + third)}"
        as_hh_mm = _in_one_unit(3600 * first + 60 * second)
        as_mm_ss = _in_one_unit(60 * first + second)
        return f"; write {as_hh_mm} for hours and minutes, {as_mm_ss} for minutes and seconds"
    parts = re.findall(r"(\d{1,9})\s*(d|h|m|s)", text)
    if len(parts) > 1 and re.fullmatch(r"(\d{1,9}\s*[dhms]\s*)+", text):
        total_seconds = sum(int(count) * _UNIT_SECONDS[unit] for count, unit in parts)
        return f"; write {_in_one_unit(total_seconds)}"
    return ""


def _in_one_unit(seconds: float) -> str:
    unit = next(unit for unit in ("h", "m", "s") if seconds % _UNIT_SECONDS[unit] == 0)
    return f"{seconds / _UNIT_SECONDS[unit]:.0f}{unit}"


def parse_age(text: Any) -> timedelta:
    """Parse an age, as for `keep_within`: `36h`, `7d`.

    The unit `m` is rejected: these rules follow restic, where it means months, and reading it as minutes
    would delete snapshots that should stay.

    :raises ValueError: as `parse_duration`, and for minutes.
    """
    if re.fullmatch(r"[\d.\s]+m", str(text).strip()):
        raise ValueError(f"{text!r} could be months or minutes: give it in hours (h) or days (d)")
    return parse_duration(text)


def parse_size(text: Any) -> int:
    """Parse a size: `512M`, `2GiB`, `2Gi` or a plain number of bytes. Units are powers of 1024.

    :raises ValueError: for anything else.
    """
    match = _SIZE.fullmatch(str(text).strip())
    if not match:
        raise ValueError(f"{text!r} is not a size such as 512M or 2G")
    number, unit = match.groups()
    size = float(number) * 1024 ** _SIZE_STEPS.index(unit.upper())
    if size > _LARGEST:
        raise ValueError(f"{text!r} is larger than an exbibyte")
    return int(size)


def parse_number(most: int, text: Any) -> int:
    digits = str(text).replace("_", "")
    if not digits.isdecimal() or not 1 <= int(digits) <= most:
        raise ValueError(f"{text!r} is not a number from 1 to {most}")
    return int(digits)


def parse_log_level(text: Any) -> str:
    level = str(text).strip().lower()
    if level not in LEVELS:
        raise ValueError(f"{text!r} is not one of {', '.join(LEVELS)}")
    return level


def parse_criu_log_level(text: Any) -> int:
    if str(text) not in ("0", "1", "2", "3", "4"):
        raise ValueError(f"{text!r} is not a level from 0 to 4")
    return int(str(text))


def parse_switch(text: Any) -> bool:
    word = str(text).strip().lower()
    if word not in ("true", "yes", "on", "1", "false", "no", "off", "0", ""):
        raise ValueError(f"{text!r} is neither true nor false")
    return word in ("true", "yes", "on", "1")


def parse_worker_size(text: Any) -> int:
    """Parse `page_worker_size`. A forgotten unit would start a process for every small file."""
    size = parse_size(text)
    if 0 < size < 1 << 20:
        raise ValueError(f"{text!r} is less than 1M; give a unit, as in 2G, or 0 to turn this off")
    return size


def parse_compression(text: Any) -> Compression:
    try:
        return Compression(str(text))
    except ValueError:
        raise ValueError(f"{text!r} is not one of {', '.join(Compression)}") from None


def _words(raw_value: Any) -> tuple[str, ...]:
    text = ",".join(map(str, raw_value)) if isinstance(raw_value, list | tuple) else str(raw_value)
    return tuple(text.replace(",", " ").split())


def parse_owners(raw_value: Any) -> tuple[str, ...]:
    owners = _words(raw_value)
    for owner in owners:
        if not re.fullmatch(r"kubernetes:[a-z0-9-]{1,63}|uid:(0|[1-9][0-9]{0,9})", owner):
            raise ValueError(f"{owner!r} is neither kubernetes:NAMESPACE nor uid:NUMBER")
    return owners


def parse_gpu_features(raw_value: Any) -> tuple[str, ...] | None:
    words = tuple(word.lower().replace("_", "-") for word in _words(raw_value))
    if words == ("auto",) or raw_value == "":
        return None
    if words == ("none",):
        return ()
    if not set(words) <= {"keep-communicators", "between-steps"}:
        raise ValueError(
            f"{raw_value!r} is not auto, none, or a list of keep-communicators and between-steps"
        )
    return words


def parse_cpu_flags(raw_value: Any) -> tuple[str, ...]:
    flags = tuple(flag.lower() for flag in _words(raw_value))
    for flag in flags:
        if not re.fullmatch(r"\w+", flag, re.ASCII):
            raise ValueError(f"{flag!r} is not a flag of /proc/cpuinfo, such as rdseed")
    return flags


def parse_variables(raw_value: Any) -> tuple[str, ...]:
    """Parse a list or comma-separated string of environment variable names, in which `*` is a wildcard.

    :raises ValueError: for anything else. The message leaves out what may be a secret value.
    """
    names = _words(raw_value)
    if not all(re.fullmatch(r"[\w*]+", name, re.ASCII) for name in names):
        raise ValueError("takes names without values, such as AWS_PROFILE or 'AWS_*'")
    if any(name.startswith(PREFIX) for name in names):
        raise ValueError(f"jobs never get {PREFIX}* variables")
    return names


def absolute_path(text: Any) -> Path:
    """Make a path absolute, so that it stays valid for later commands in other working directories."""
    try:
        return given_path(text).absolute()
    except FileNotFoundError as error:
        raise ValueError(f"{text!r} is relative, and the current folder does not exist any more") from error


def optional_path(text: Any) -> Path | None:
    """Parse a path. An empty string gives None, which clears a value from a source of lower priority."""
    return absolute_path(text) if str(text) else None


def repository_address(text: Any) -> str:
    """Leave a URL unchanged; make a path absolute, for later commands in other folders."""
    address = str(text)
    if is_mistyped_bucket(address):  # it stays as typed, so that it is refused when it is opened
        return address
    if not text or "://" in address:
        return address
    return str(absolute_path(address))

"""When the engine has run, by the records of operations on the nodes."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path

from benchmarks.downtime.spans import Span
from cw_snapshot.coordinator.records.operation_records import (
    RECORD,
    is_node_part,
    operations_by_age,
    read_record,
)
from tests.support.engine import eventually


def add_operation(span: Span, kind: str, state_dirs: Iterable[Path]) -> Span:
    """Wait until the first `take` or `restore` after the span's end has succeeded. Add the wait for it, and
    its own time.
    """
    folders = list(state_dirs)

    def times() -> list[tuple[float, float]]:
        operations = (folder for state in folders for folder in operations_by_age(state))
        records = ((folder, read_record(folder)) for folder in operations if not is_node_part(folder.name))
        succeeded = (
            folder for folder, record in records if (record["kind"], record["outcome"]) == (kind, "ok")
        )
        # The record's own times are in whole seconds.
        ends = ((folder, (folder / RECORD).stat().st_mtime) for folder in succeeded)
        return [(_birth(folder), ended) for folder, ended in ends if ended > span.ends_at]

    begun, ended = min(eventually(f"a {kind} has succeeded", times, 120, 0.25))
    return span.until(begun, f"before the {kind}", "ours").until(ended, kind, "engine")


def _birth(folder: Path) -> float:
    return float(subprocess.check_output(["stat", "--format=%.3W", folder]))

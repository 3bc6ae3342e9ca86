"""Records which lines each test executes, so that a mutation is tried only with tests that reach it.

This is a plugin for pytest. The simulation runs in other processes, and sends its lines along. Nothing is
recorded unless `CW_TEST_LINES` names a file.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Iterable
from pathlib import Path

from tests.support.mutation import PROJECT, source_files

VARIABLE = "CW_TEST_LINES"
_OUTPUT = os.environ.get(VARIABLE)
_NAMES = {
    str(folder / name): name for folder in (PROJECT, PROJECT / "src/cw_snapshot") for name in source_files()
}
_lines: set[tuple[str, int]] = set()


def _on_call(frame, _event, _argument):
    return _on_line if frame.f_code.co_filename in _NAMES else None


def _on_line(frame, _event, _argument):
    _lines.add((_NAMES[frame.f_code.co_filename], frame.f_lineno))
    return _on_line


def start() -> None:
    if _OUTPUT:
        _lines.clear()
        threading.settrace(_on_call)
        sys.settrace(_on_call)


def add(lines: Iterable[list]) -> None:
    _lines.update(map(tuple, lines))


def stop() -> list[tuple[str, int]]:
    if _OUTPUT:
        sys.settrace(None)
    return sorted(_lines.copy())


def pytest_runtest_setup() -> None:
    start()


def pytest_runtest_logreport(report) -> None:
    if report.when == "call":
        with Path(_OUTPUT).open("a") as output:
            print(json.dumps([report.nodeid, report.duration, stop()]), file=output)

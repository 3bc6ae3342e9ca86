"""A tool may repeat any bytes that a user gave it, such as a file's name."""

from __future__ import annotations

import ast
from pathlib import Path

ROOT = Path(__file__).parents[3] / "src/cw_snapshot"


def test_no_output_is_decoded_strictly() -> None:
    sources = (p for room in ("cli", "coordinator", "lab", "snapshot") for p in (ROOT / room).rglob("*.py"))
    strict = [
        f"{path}:{call.lineno}"
        for path in sources
        if "text=True" in (source := path.read_text())
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call)
        and [word.arg for word in call.keywords if word.arg in ("text", "errors")] == ["text"]
    ]
    assert not strict, 'add errors="replace"'

"""Refuse three hard-to-read forms in the source. Part of scripts/lint."""

from __future__ import annotations

import ast
import hashlib
import json
import sys
from contextlib import suppress
from pathlib import Path

FOLDERS = ("coordinator", "snapshot", "storage", "src")
CACHE = ".style_cache.json"
VAGUE_NAMES = frozenset({"one", "found", "each", "it", "thing", "told", "said", "made"})
RELEASED = b"# released name"
"""Excuses a vague name that releases store or send."""


def faults_in(source: bytes, path: str) -> list[tuple[int, str]]:
    """Return the line number of each such form, and how to mend it."""
    lines = source.splitlines()
    loop_conditions = set()
    faults = []
    for node in ast.walk(ast.parse(source, path)):
        match node:
            case ast.While(test=condition):  # `while chunk := read():` has no plainer form
                loop_conditions.add(condition)
            case ast.NamedExpr() if node not in loop_conditions:
                faults.append((node.lineno, "`:=`: assign in a statement of its own"))
            case ast.Assign(targets=[ast.Tuple(), *_], value=ast.Tuple()):
                faults.append((node.lineno, "`a, b = x, y`: write one assignment a line"))
            case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                if name in VAGUE_NAMES and RELEASED not in lines[node.lineno - 1]:
                    faults.append((node.lineno, f"vague name: say what `{name}` holds"))
    return sorted(faults)


def scan(project: Path) -> list[str]:
    """Describe the faults of all source files. Parsing takes many seconds, so results are kept by content."""
    try:
        cached = json.loads((project / CACHE).read_text())
    except (OSError, ValueError):
        cached = {}
    rules = Path(__file__).read_bytes()
    by_digest = {}
    complaints = []
    for file in sorted(file for folder in FOLDERS for file in (project / folder).rglob("*.py")):
        if file.name.endswith("_pb2.py"):
            continue
        path = str(file.relative_to(project))
        source = file.read_bytes()
        digest = hashlib.sha256(rules + source).hexdigest()
        by_digest[digest] = cached[digest] if digest in cached else faults_in(source, path)
        complaints += [f"{path}:{line}: {fix}" for line, fix in by_digest[digest]]
    if by_digest != cached:
        with suppress(OSError):  # a read-only checkout is only slower
            (project / CACHE).write_text(json.dumps(by_digest))
    return complaints


if __name__ == "__main__":
    report = "\n".join(scan(Path(__file__).resolve().parents[1]))
    if report:
        sys.exit(report)

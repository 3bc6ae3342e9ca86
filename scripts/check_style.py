"""Let three hard-to-read forms only become rarer in the source, file by file.

    python scripts/check_style.py            # part of scripts/lint
    python scripts/check_style.py --lower    # write the counts that have fallen into the baseline

A file may have as many of each form as its line in style_baseline.txt says, and none if it has no line.
After moving a file, change the path in its line. After splitting one, divide its counts among the parts.
"""

from __future__ import annotations

import argparse
import ast
import hashlib
import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

FOLDERS = ("coordinator", "snapshot", "storage", "src")
BASELINE = "scripts/style_baseline.txt"
CACHE = ".style_cache.json"
VAGUE_NAMES = frozenset({"one", "found", "each", "it", "thing", "told", "said", "made"})
WALRUS = "`:=`"
SEVERAL = "`a, b = x, y`"
VAGUE = "vague name"
FIXES = {
    WALRUS: "assign in a statement of its own",
    SEVERAL: "write one assignment a line",
    VAGUE: f"say what it holds, and avoid {', '.join(sorted(VAGUE_NAMES))}",
}
"""The forms, in the order of the baseline's columns."""
_HEADER = f"# PATH, then the most of: {', '.join(FIXES)}. See check_style.py.\n"

Uses = dict[str, list[int]]
"""By form, the line number of each use in a file."""
Baseline = dict[str, dict[str, int]]
"""By path and form, the most uses."""


def _form_of(node: ast.AST) -> str | None:
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name) if name in VAGUE_NAMES:
            return VAGUE
        case ast.NamedExpr():
            return WALRUS
        case ast.Assign(targets=[ast.Tuple(), *_], value=ast.Tuple()):
            return SEVERAL
    return None


def uses_in(source: bytes, path: str) -> Uses:
    uses: Uses = {form: [] for form in FIXES}
    for node in ast.walk(ast.parse(source, path)):
        form = _form_of(node)
        if form:
            uses[form].append(node.lineno)
    return {form: sorted(lines) for form, lines in uses.items()}


def scan(project: Path) -> dict[str, Uses]:
    """Return the uses in each source file. Parsing all takes many seconds, so results are kept by content."""
    try:
        cached = json.loads((project / CACHE).read_text())
    except (OSError, ValueError):
        cached = {}
    rules = Path(__file__).read_bytes()
    by_digest = {}
    by_path = {}
    for file in sorted(file for folder in FOLDERS for file in (project / folder).rglob("*.py")):
        if file.name.endswith("_pb2.py"):
            continue
        path = str(file.relative_to(project))
        source = file.read_bytes()
        digest = hashlib.sha256(rules + source).hexdigest()
        by_digest[digest] = cached.get(digest) or uses_in(source, path)
        by_path[path] = by_digest[digest]
    if by_digest != cached:
        with suppress(OSError):  # a read-only checkout is only slower
            (project / CACHE).write_text(json.dumps(by_digest))
    return by_path


def parse_baseline(text: str) -> Baseline:
    """:raises ValueError: a line is damaged, or a path has two, as after a merge that kept both sides."""
    baseline: Baseline = {}
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith("#") or not line.strip():
            continue
        path, *counts = line.split()
        if len(counts) != len(FIXES) or not all(count.isdecimal() for count in counts):
            raise ValueError(f"{BASELINE}:{number}: expected a path and {len(FIXES)} counts")
        if path in baseline:
            raise ValueError(f"{BASELINE}:{number}: {path} has two lines; keep the lower counts")
        baseline[path] = dict(zip(FIXES, map(int, counts), strict=True))
    return baseline


def baseline_text(files: dict[str, Uses]) -> str:
    lines = [
        " ".join([path, *(str(len(uses[form])) for form in FIXES)]) + "\n"
        for path, uses in sorted(files.items())
        if any(uses.values())
    ]
    return _HEADER + "".join(lines)


def complaints(files: dict[str, Uses], baseline: Baseline) -> Iterator[str]:
    """Name every use of a form that a file has too often, since a count can't tell which use is the new."""
    for path, uses in files.items():
        for form, lines in uses.items():
            allowed = baseline.get(path, {}).get(form, 0)
            if len(lines) > allowed:
                what = f"{form} ({len(lines)} in this file, {allowed} allowed): {FIXES[form]}"
                yield from (f"{path}:{line}: {what}" for line in lines)


def main(arguments: list[str], project: Path) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lower", action="store_true", help="lower the baseline to today's counts")
    options = parser.parse_args(arguments)
    try:
        baseline = parse_baseline((project / BASELINE).read_text())
        files = scan(project)
    except (ValueError, SyntaxError) as error:
        print(error, file=sys.stderr)
        return 2
    problems = list(complaints(files, baseline))
    if problems:
        print(
            *problems,
            f"A moved or split file takes its counts along in {BASELINE}.",
            sep="\n",
            file=sys.stderr,
        )
        return 1
    if options.lower:  # no count is above its baseline here, so none can rise
        (project / BASELINE).write_text(baseline_text(files))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], Path(__file__).resolve().parents[1]))

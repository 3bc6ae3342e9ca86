"""Every source file, test, link and anchor that the documentation names exists."""

from __future__ import annotations

import re
from collections.abc import Iterator
from fnmatch import filter as matching
from functools import cache
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[3]
FOLDERS = (
    *("benchmarks", "coordinator", "cuda_ckpt_c", "deploy", "docs", "examples"),
    *("native", "scripts", "snapshot", "src", "storage", "tests"),
)
FIRST_PARTS = (*FOLDERS, "cli", "errors", "lab", "same_step", "tensors")
"""With which a name of ours begins. The folders of src/cw_snapshot are named without that prefix."""
FOREIGN = {
    *("train.py", "cuda.h", "nvml.h", "criu/seize.c", "criu/cr-dump.c", "RESTORE.md"),
    *("llm.c", "run_clm.py", "run_clm_no_trainer.py", "train_unconditional.py"),
}
"""Files of the user, of other projects, and of an export."""

_FENCED = re.compile(r"(?ms)^```.*?^```")
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_WORD = re.compile(r"[\w./*…-]*[\w*…]")


@cache
def paths() -> list[str]:
    """The project's files and folders, each with a leading slash."""
    found = [*PROJECT.iterdir(), *(path for folder in FOLDERS for path in (PROJECT / folder).rglob("*"))]
    return [f"/{path.relative_to(PROJECT)}" for path in found if "__pycache__" not in path.parts]


@cache
def defined_tests() -> list[str]:
    sources = (PROJECT / "tests").rglob("test_*.py")
    return [name for source in sources for name in re.findall(r"def (test_\w+)", source.read_text())]


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub derives from a page's headings."""
    headings = re.findall(r"(?m)^#+ (.*)", _FENCED.sub("", page.read_text()))
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def is_stale(word: str) -> bool:
    """Whether a word names something of ours that is missing. A name may omit folders, or end in `…`."""
    pattern = word.removeprefix("./").replace("…", "*")
    if word in FOREIGN or word.startswith("/"):
        return False
    if re.search(r"[\w*]\.(py|c|cc|h|proto|md)$", word) or pattern.startswith(
        tuple(f"{f}/" for f in FIRST_PARTS)
    ):
        return not matching(paths(), f"*/{pattern}")
    if re.fullmatch(r"benchmarks\.[a-z_]+", word):
        return not any(f"/{word.replace('.', '/')}{end}" in paths() for end in (".py", "/__main__.py"))
    return word.startswith("test_") and not matching(defined_tests(), pattern)


def missing(page: Path) -> Iterator[str]:
    text = page.read_text()
    for link in _LINK.findall(_FENCED.sub("", text)):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if "://" not in link and (not target.exists() or (anchor and anchor not in anchors(target))):
            yield link
    yield from filter(is_stale, _WORD.findall(_LINK.sub("]", text)))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[a](#pack-packspy), [b](page.md), [c](https://example.com/gone.md#x)", []),
        ("`cli/main.py`, ./scripts/test, `test_stale_names_…`, `benchmarks.pause`.", []),
        ("[a](gone.md), [b](page.md#gone), [c](#comment)", ["gone.md", "page.md#gone", "#comment"]),
        ("`docs/main.py`, `ain.py`, ./scripts/gone.", ["docs/main.py", "ain.py", "./scripts/gone"]),
        ("`test_stale_names`, `benchmarks.gone`", ["test_stale_names", "benchmarks.gone"]),
    ],
)
def test_stale_names_are_noticed(tmp_path: Path, text: str, expected: list[str]) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"## Pack (`packs.py`)\n```\n# comment\n```\n{text}\n")
    assert list(missing(page)) == expected


def test_pages_name_only_what_exists() -> None:
    pages = [PROJECT / f"{name}.md" for name in ("README", "CHANGELOG", "CONTRIBUTING", "SECURITY")]
    pages += (PROJECT / "docs").rglob("*.md")
    assert [f"{page.relative_to(PROJECT)}: {name}" for page in pages for name in missing(page)] == []


def test_source_files_name_only_pages_and_native_files_that_exist() -> None:
    sources = [
        path
        for path in paths()
        if path.endswith((".py", ".c", ".cc", ".h")) and not path.startswith("/tests/")
    ]
    named = re.compile(r"(?<![\w/])(?:docs|native|\w+_c)/[\w/-]+\.(?:md|cc?|h)\b")
    found = {(path, name) for path in sources for name in named.findall((PROJECT / path[1:]).read_text())}
    assert [(path, name) for path, name in sorted(found) if not (PROJECT / name).exists()] == []

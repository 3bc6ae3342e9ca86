"""The rules of CONTRIBUTING.md about folders and names that no linter checks."""

from __future__ import annotations

import os
import re
from collections import Counter
from pathlib import Path

PROJECT = Path(__file__).parents[3]
PACKAGE = PROJECT / "src/cw_snapshot"
LINKED = ("coordinator", "snapshot", "storage")
MODULES = [path for folder in ("src", *LINKED) for path in (PROJECT / folder).rglob("*.py")]


def source_files() -> list[Path]:
    """The project's files and links, found without git, which a source archive lacks."""
    ignored = [line.strip("/") for line in (PROJECT / ".gitignore").read_text().splitlines()]

    def holds_source(folder: Path) -> bool:
        if folder.name.startswith(".") or any(map(folder.match, ignored)):
            return False
        return not (folder / "pyvenv.cfg").exists()  # somebody's virtual environment

    paths = []
    for parent, folders, files in os.walk(PROJECT):
        folders[:] = [name for name in folders if holds_source(Path(parent, name))]
        paths += [Path(parent, name) for name in files]
        paths += [Path(parent, name) for name in folders if Path(parent, name).is_symlink()]
    return paths


def test_the_top_level_has_thirteen_folders() -> None:
    folders = {path.relative_to(PROJECT).parts[0] for path in source_files() if path.parent != PROJECT}
    assert folders == {
        *(*LINKED, "cuda_ckpt_c", "src", "native"),
        *("tests", "benchmarks", "docs", "examples", "deploy", "packaging", "scripts"),
    }


def test_the_package_links_to_the_folders_at_the_top() -> None:
    assert [(PACKAGE / name).resolve() for name in LINKED] == [(PROJECT / name).resolve() for name in LINKED]


def test_no_link_leads_nowhere() -> None:
    links = [path for path in source_files() if path.is_symlink()]
    links = [link for link in links if "golden" not in link.relative_to(PROJECT).parts]
    assert links and [link for link in links if not link.exists()] == []


def test_no_class_name_exists_twice() -> None:
    names = Counter(name for path in MODULES for name in re.findall(r"(?m)^class (\w+)", path.read_text()))
    assert [name for name, count in names.items() if count > 1] == []


def test_every_folder_says_what_it_holds() -> None:
    assert [path for path in MODULES if path.name == "__init__.py" and '"""' not in path.read_text()] == []


def test_no_test_imports_another() -> None:
    imports_a_test = re.compile(
        r"(?m)^ *(from tests\S*\.test_|from tests\S* import test_|import tests\S*\.test_)"
    )
    assert [
        path for path in (PROJECT / "tests").rglob("*.py") if imports_a_test.search(path.read_text())
    ] == []


def test_the_folders_of_unit_and_integration_tests_are_those_of_the_source() -> None:
    for tier, own in (("unit", "project"), ("integration", "support")):
        top = PROJECT / "tests" / tier
        folders = {path.parent.relative_to(top) for path in top.rglob("test_*.py")}
        assert [folder for folder in folders if not (PACKAGE / folder).is_dir()] == [Path(own)]

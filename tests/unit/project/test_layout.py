"""The rules of CONTRIBUTING.md about folders and names that no linter checks."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from pathlib import Path

PROJECT = Path(__file__).parents[3]
PACKAGE = PROJECT / "src/cw_snapshot"
LINKED = ("coordinator", "snapshot", "storage")
MODULES = [path for folder in ("src", *LINKED) for path in (PROJECT / folder).rglob("*.py")]
MOST_MODULES = 20


def test_the_top_level_has_thirteen_folders() -> None:
    listed = subprocess.check_output(["git", "-C", PROJECT, "ls-files"], text=True).splitlines()
    folders = {name.partition("/")[0] for name in listed if "/" in name and not name.startswith(".")}
    assert folders == {
        *(*LINKED, "cuda_ckpt_c", "src", "native"),
        *("tests", "benchmarks", "docs", "examples", "deploy", "packaging", "scripts"),
    }


def test_the_two_largest_parts_have_at_most_fourteen_folders() -> None:
    for part in ("coordinator", "snapshot"):
        assert len(list((PROJECT / part).glob("*/__init__.py"))) <= 14, part


def test_the_package_links_to_the_folders_at_the_top() -> None:
    assert [(PACKAGE / name).resolve() for name in LINKED] == [(PROJECT / name).resolve() for name in LINKED]


def test_no_link_leads_nowhere() -> None:
    listed = subprocess.check_output(["git", "-C", PROJECT, "ls-files"], text=True).splitlines()
    links = [PROJECT / name for name in listed if (PROJECT / name).is_symlink() and "/golden/" not in name]
    assert links and [link for link in links if not link.exists()] == []


def test_no_folder_but_cli_holds_too_many_modules() -> None:
    folders = (PROJECT / "native", PROJECT / "cuda_ckpt_c")
    native = [path for folder in folders for path in folder.rglob("*") if path.suffix in (".c", ".cc")]
    counts = Counter(path.parent for path in (*MODULES, *native) if path.name != "__init__.py")
    assert [folder for folder, count in counts.items() if count > MOST_MODULES] == [PACKAGE / "cli"]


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

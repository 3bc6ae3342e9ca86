"""The rules of CONTRIBUTING.md about folders and names that no linter checks."""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from pathlib import Path

PROJECT = Path(__file__).parents[1]
PACKAGES = tomllib.loads((PROJECT / "pyproject.toml").read_text())["tool"]["scikit-build"]["wheel"][
    "packages"
]
MODULES = [path for folder in PACKAGES.values() for path in (PROJECT / folder).rglob("*.py")]
MOST_MODULES = 20


def test_no_folder_but_cli_holds_too_many_modules() -> None:
    native = [path for pattern in ("*_c/**/*.c", "*_c/**/*.cc") for path in PROJECT.glob(pattern)]
    counts = Counter(path.parent for path in (*MODULES, *native) if path.name != "__init__.py")
    assert [folder for folder, count in counts.items() if count > MOST_MODULES] == [PROJECT / "cli"]


def test_no_class_name_exists_twice() -> None:
    names = Counter(name for path in MODULES for name in re.findall(r"(?m)^class (\w+)", path.read_text()))
    assert [name for name, count in names.items() if count > 1] == []


def test_every_folder_says_what_it_holds() -> None:
    assert [path for path in MODULES if path.name == "__init__.py" and '"""' not in path.read_text()] == []


def test_editors_and_mypy_find_every_module() -> None:
    for package, folder in PACKAGES.items():
        for path in (PROJECT / folder).rglob("*.py"):
            assert (PROJECT / ".mypy" / package / path.relative_to(PROJECT / folder)).samefile(path)

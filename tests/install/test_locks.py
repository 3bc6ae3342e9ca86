"""The bundle gets what the wheel asks for."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

SOURCE = Path(__file__).parents[2]


def test_the_lock_satisfies_the_dependencies() -> None:
    lines = (SOURCE / "packaging/locks/python.txt").read_text().splitlines()
    pinned = dict(line.split()[0].split("==") for line in lines)
    for text in tomllib.loads((SOURCE / "pyproject.toml").read_text())["project"]["dependencies"]:
        wanted = Requirement(text)
        version = pinned.get(canonicalize_name(wanted.name))
        assert version and version in wanted.specifier, f"{text}: run scripts/release --relock"

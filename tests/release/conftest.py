"""The releases, built from the project's history."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.release import RELEASES
from tests.release.installation import build_release
from tests.support.shared import shared


def built_release(commit: str, folder: Path) -> Path:
    if subprocess.run(["git", "-C", Path(__file__).parent, "cat-file", "-e", commit], check=False).returncode:
        pytest.skip(f"this copy lacks the release {commit}: `git fetch --unshallow` brings it")
    return build_release(folder, commit)


@pytest.fixture(scope="session")
@shared
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return built_release(RELEASES[0].commit, tmp_path_factory.mktemp("oldest"))


@pytest.fixture(scope="session")
@shared
def second(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return built_release(RELEASES[1].commit, tmp_path_factory.mktemp("second"))


@pytest.fixture(scope="session")
@shared
def third(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return built_release(RELEASES[2].commit, tmp_path_factory.mktemp("third"))


@pytest.fixture(scope="session")
@shared
def fourth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return built_release(RELEASES[3].commit, tmp_path_factory.mktemp("fourth"))

"""The releases, built from the project's history."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.release import NEWEST, RELEASES
from tests.release.installation import build_release
from tests.support.shared import shared


@pytest.fixture(scope="session")
@shared
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_release(tmp_path_factory.mktemp("oldest"), RELEASES[0].commit)


@pytest.fixture(scope="session")
@shared
def second(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_release(tmp_path_factory.mktemp("second"), RELEASES[1].commit)


@pytest.fixture(scope="session")
@shared
def third(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_release(tmp_path_factory.mktemp("third"), RELEASES[2].commit)


@pytest.fixture(scope="session")
@shared
def fourth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_release(tmp_path_factory.mktemp("fourth"), RELEASES[3].commit)


@pytest.fixture(scope="session")
@shared
def fifth(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_release(tmp_path_factory.mktemp("fifth"), RELEASES[4].commit)


@pytest.fixture(scope="session")
@shared
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The newest release, from which a site upgrades to this checkout."""
    return build_release(tmp_path_factory.mktemp("previous"), NEWEST.commit)

"""What is promised of backends, by every server and dialect."""

from __future__ import annotations

import pytest

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.s3 import open_s3
from cw_snapshot.storage.backends.urls import open_backend
from tests.support.s3.servers import Server
from tests.support.storage.backend_conformance import BackendConformance


class TestSeaweedfs(BackendConformance):
    RACES = 3  # each takes a second: clients wait so long for its consent to the header

    @pytest.fixture
    def backend(self, seaweedfs: Server, place: str) -> Backend:
        return open_s3(seaweedfs.url(place))


class TestMoto(BackendConformance):
    """It looks whether an object is there, and stores it, in two steps and without a lock."""

    test_put_if_absent_has_one_winner = None

    @pytest.fixture
    def backend(self, moto: Server, place: str) -> Backend:
        return open_s3(moto.url(place))


class TestRclone(BackendConformance):
    """It ignores If-None-Match, which the repository finds out, and shows files that are half-written."""

    test_put_if_absent_creates_once = None
    test_put_if_absent_sees_put = None
    test_put_if_absent_has_one_winner = None
    test_readers_see_all_or_nothing = None

    @pytest.fixture
    def backend(self, rclone: Server, place: str) -> Backend:
        return open_s3(rclone.url(place))


@pytest.mark.parametrize(
    "store",
    [
        "google",
        "google_s3",
        "azure",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("minio", "azurite")),
    ],
)
class TestClouds(BackendConformance):
    RACES = 3

    @pytest.fixture
    def backend(self, url: str) -> Backend:
        return open_backend(url)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["google_emulator"])
class TestGoogleEmulator(BackendConformance):
    """It ignores conditions. The stand-in `google` does not."""

    test_put_if_absent_creates_once = None
    test_put_if_absent_sees_put = None
    test_put_if_absent_has_one_winner = None

    @pytest.fixture
    def backend(self, url: str) -> Backend:
        return open_backend(url)

"""The double that most tests run on keeps the contract too."""

from __future__ import annotations

import pytest

from cw_snapshot.storage.backends.backend import Backend
from tests.support.storage.backend_conformance import BackendConformance
from tests.support.storage.doubles import FaultyBackend, MemoryBackend


class TestMemoryBackend(BackendConformance):
    @pytest.fixture
    def backend(self) -> Backend:
        return MemoryBackend()


class TestFaultyBackendWithoutFaults(BackendConformance):
    @pytest.fixture
    def backend(self) -> Backend:
        return FaultyBackend(MemoryBackend())

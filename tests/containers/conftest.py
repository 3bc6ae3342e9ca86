"""Each runtime as a fixture that ends its containers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.containers.runtimes import Bubblewrap, Containerd, Podman


@pytest.fixture
def podman() -> Iterator[Podman]:
    with Podman() as made:
        yield made


@pytest.fixture
def containerd() -> Iterator[Containerd]:
    with Containerd() as made:
        yield made


@pytest.fixture
def bubblewrap() -> Iterator[Bubblewrap]:
    with Bubblewrap() as made:
        yield made

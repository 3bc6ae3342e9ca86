"""Unchanged jobs on a real Slurm with our plugin. All tests of a worker share one site."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.lab.slurm_site import SlurmSite, slurm_site
from tests.support.slurm_releases import SlurmRelease


@pytest.fixture(scope="module")
def shared_site(request: pytest.FixtureRequest) -> Iterator[SlurmSite]:
    """A test may ask for the plain site, with the indirect parameter "plain"."""
    is_plain = getattr(request, "param", "") == "plain"
    with slurm_site(3, release=None if is_plain else SlurmRelease.CURRENT) as made:
        yield made


@pytest.fixture
def site(shared_site: SlurmSite) -> Iterator[SlurmSite]:
    yield shared_site
    shared_site.print_logs()
    shared_site.reset()

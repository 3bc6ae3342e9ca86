from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator

import pytest

from tests.support.kubernetes.cluster import NODES
from tests.support.kubernetes.protected import ChartSite, LabelledTenant, chart_site


@pytest.fixture(scope="package")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChartSite]:
    with chart_site(tmp_path_factory.mktemp("chart")) as started:
        yield started


@pytest.fixture
def labelled(site: ChartSite) -> Iterator[Callable[[str], LabelledTenant]]:
    tenants: list[LabelledTenant] = []

    def make(prefix: str = "team") -> LabelledTenant:
        """:param prefix: chooses the policy."""
        tenants.append(LabelledTenant(site, f"{prefix}-{secrets.token_hex(2)}"))
        return tenants[-1]

    yield make
    for tenant in tenants:
        tenant.remove()
    logs = ("logs", "--all-containers", "--prefix", "--ignore-errors", "--tail=15")
    print(site.cluster.run(*logs, "-n", "cw-snapshot", "-l", "app.kubernetes.io/name").stdout)
    site.cluster.kubectl("uncordon", *NODES)


@pytest.fixture
def caches(site):
    settings = {"CW_SNAPSHOT_REPOSITORY": str(site.repository), "CW_SNAPSHOT_MAX_PAUSE": "60s"}
    site.install(settings=settings | {"CW_SNAPSHOT_CACHE_SIZE": "1G"})
    yield
    site.install()

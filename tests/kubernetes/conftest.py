from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator

import pytest

from tests.support.kubernetes import images
from tests.support.kubernetes.api_server import ApiServer, api_server
from tests.support.kubernetes.cluster import NODES, Kubernetes, running
from tests.support.kubernetes.deployment import Tenant, deploy


@pytest.fixture(scope="package")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(tmp_path_factory.mktemp("api-server")) as started:
        yield started


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    folder = tmp_path_factory.mktemp("kubernetes")
    images.build(folder / "images")
    with running(folder) as started:
        deploy(started)
        yield started


@pytest.fixture
def tenant(cluster: Kubernetes) -> Iterator[Callable[[str], Tenant]]:
    made: list[Tenant] = []

    def make(prefix: str) -> Tenant:
        made.append(Tenant(cluster, f"{prefix}-{secrets.token_hex(2)}"))
        return made[-1]

    yield make
    print(
        cluster.run(
            "logs", "-n", "cw-snapshot", "ds/agent", "--all-pods", "--all-containers", "--tail=30"
        ).stdout
    )
    for one in made:
        print(cluster.run("logs", "-n", one.name, "-l", "team", "--prefix").stdout)
        (one.data / "slow").unlink(missing_ok=True)
        print(one.kubectl("get", "pods,events", "-o", "wide"))
        one.kubectl("delete", "deployments,jobs,pods", "--all", "--now", "--wait=false")
    cluster.kubectl("uncordon", *NODES)

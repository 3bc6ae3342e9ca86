"""A Slurm site whose nodes have caches, and whose repository is on an S3 server that can be slowed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from unittest.mock import patch

from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.lab.caches import AWS, SlowStore
from tests.support.lab.slurm_site import SlurmSite, slurm_site
from tests.support.s3 import servers
from tests.support.s3.proxy import Proxy

_VARIABLES = {"CW_SNAPSHOT_PAGE_WORKER_SIZE": "2M"}
"""Each process gets a page worker, as a real rank does."""


@dataclass(frozen=True)
class CachedSite:
    site: SlurmSite
    store: SlowStore
    repository: Repository
    url: str

    def snapshots(self, step: str) -> list[str]:
        """Return the durable snapshots of JOB.STEP."""
        return [ref.snapshot for ref in self.repository.list_snapshots(f"slurm-test-{step}")]

    def waiting_nodes(self) -> list[str]:
        """Return the nodes whose caches have a save that awaits its upload."""
        caches = {node: self.site.site.path(node, "/var/lib/cw-snapshot/cache") for node in self.site.nodes}
        return [node for node, cache in caches.items() if any(cache.glob("*/*/awaits-upload"))]


@contextmanager
def cached_site(nodes: int, grace: int = 120, cache_size: str = "2G") -> Iterator[CachedSite]:
    store = SlowStore()
    with (
        patch.dict(os.environ, AWS),
        slurm_site(nodes, grace=grace, CW_SNAPSHOT_CACHE_SIZE=cache_size, **_VARIABLES, **AWS) as site,
        servers.running(servers.rclone(site.folder / "s3")) as server,
        closing(Proxy(server.port, str(site.lab.plan.host_address.ip))) as proxy,
    ):
        url = f"s3://{servers.BUCKET}/site?endpoint={proxy.endpoint}"
        repository = Repository.init(open_backend(url), large=True)
        site.repository = url
        site.write_policy()
        proxy.inject(*[store] * 100_000)
        try:
            yield CachedSite(site, store, repository, url)
        finally:
            store.release()

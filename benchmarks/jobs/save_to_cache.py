"""save_to_cache.py PID ADDRESS BYTES FOLDER: store that memory in a new cache in FOLDER, as a take does.

It uploads nothing. It prints the CPU seconds of itself and its worker, and the stored bytes.
"""

import resource
import sys
from pathlib import Path

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.node.phases.upload import tree_writer
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write.broker import LocalBroker


class WithoutUploads(WriteBehindBackend):
    def upload_cached(self, *_: object) -> None:
        """A save uploads after the job has gone."""


def cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


pid, address, size = map(int, sys.argv[1:4])
folder = Path(sys.argv[4])
url = str(folder / "repository")
config = Repository.init(open_backend(url, create=True), keys=[KeyFile(bytes(range(32)), "benchmark")]).config
settings = load_settings({"CW_SNAPSHOT_REPOSITORY": url, "CW_SNAPSHOT_PAGE_WORKER_SIZE": "1MiB"}, {})
backend = WithoutUploads(url, NodeCache(folder / "cache", 2 * size).entry("job", "take"), 1)

before = cpu_seconds()
writer = tree_writer(
    Repository(backend, config), LocalBroker(ChunkIndex(())), settings, lambda _: None, restorable=False
)
writer.is_save = True
pages = ProcessPages(pid, [(address, address + size)])
writer.expect([("pages", pages)])
writer.add_stream("pages", pages, "pages")
writer.finish({})
assert writer.stats.new_bytes == size and not backend.troubles
print(cpu_seconds() - before, writer.stats.stored_bytes)

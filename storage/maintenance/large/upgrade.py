"""Making an ordinary repository large, in place.

    fence    an index object that every ordinary prune refuses, of any release
    spare    the new config's copy
    config   who opens the repository now keeps to folders, and prunes folder by folder

Each step is one write, so the upgrade may be killed and repeated. No pack moves: a tree that names no folders
counts in all of them. That also holds for a take that has opened the repository before.

Nothing waits for a running prune. It reads the index after it has listed the commits, so one that has not met
the fence knows only trees without folders. It deletes only what was marked before it began, on which no later
take relies. Its own marks are in no folder, and everybody reads those.
"""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.config import encode_config


def upgrade(repository: Repository) -> bool:
    """Return False if the repository is large already. Open it again afterwards."""
    if repository.config.large:
        return False
    backend = repository.backend
    config = replace(repository.config, large=True, upgraded=True)
    Repository(backend, config).put_fence()
    data = encode_config(config)
    backend.put(layout.SPARE + layout.CONFIG, data)
    backend.put(layout.CONFIG, data)
    return True

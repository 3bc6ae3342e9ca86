"""Making an ordinary repository large, in place.

In a *large* repository each folder of packs is pruned by itself, and a commit names the folders that each of
its trees relies on. An ordinary prune would break that, since it moves chunks between folders.

The upgrade writes three objects, in this order:

    fence    an index object that makes the ordinary prune of any release refuse to run
    spare    the backup copy of the new config
    config   from now on, whoever opens the repository writes into folders, and prunes folder by folder

Each step is one write, so the upgrade may be killed and repeated. No pack moves: a tree that names no folders
counts in all of them. So does the tree of a take that opened the repository before the upgrade.

The upgrade need not wait for a running prune:

- A prune reads the index after it has listed the commits. So if it has not seen the fence, it knows only
  trees without folders.
- It deletes only packs that were marked for deletion before it began, and no later take relies on those.
- It stores its own marks directly below `trash/`, where the takes and prunes of all folders read them.
"""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.config import encode_config


def upgrade(repository: Repository) -> bool:
    """Make the repository large, or return False if it already is. The caller must then open it again."""
    if repository.config.large:
        return False
    backend = repository.backend
    config = replace(repository.config, large=True, upgraded=True)
    Repository(backend, config).put_fence()
    data = encode_config(config)
    backend.put(layout.SPARE + layout.CONFIG, data)
    backend.put(layout.CONFIG, data)
    return True

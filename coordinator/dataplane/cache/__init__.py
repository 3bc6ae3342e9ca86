"""The agents' caches of recent snapshots, which let a job recover without waiting for the store.

Start with `node_cache` (the files on one node). `write_backend` fills it during a take, `read_backend` reads
from the nearest copy, `peers` serves it to other nodes. `shares` says which part of a snapshot a node holds.
`repeating_backend` repeats a take's failed uploads, with or without a cache. See docs/internals/cache.md.
"""

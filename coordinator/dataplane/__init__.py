"""How the bytes of a job's memory travel: to the repository, to caches, and to another node.

`page_workers/` store and restore large ranks, and `dedup/` keeps trees from storing a chunk twice. `cache/`
has recent snapshots on the nodes. `page_stream.py` is the connection of a live migration, and
`memory_budget.py` divides a node's buffers among its takes.
"""

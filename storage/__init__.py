"""The repository: stores pages as deduplicated, compressed and optionally encrypted chunks.

This package handles bytes only, never processes. Start with `catalog/repository.py` (open a repository),
`write/writer.py` (store a tree), `read/reader.py` (read it back) and `interfaces.py` (what a caller
provides). docs/internals/repository.md specifies every object.

Internal: the public API is what `cw_snapshot` itself exports.
"""

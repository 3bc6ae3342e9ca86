"""The repository: stores pages as deduplicated, compressed and optionally encrypted chunks.

This package handles bytes only, never processes. Start with `catalog/repository.py` (open a repository),
`write/writer.py` (store a tree), `read/reader.py` (read it back) and `interfaces.py` (what a caller
provides). docs/internals/repository.md specifies every object.

    stream      a file, or a process's memory
    pack        an object with many chunks; its *footer* lists them
    index       objects that together have copies of all footers
    locations   an object with the footers of the packs that one tree stored or reused
    group       the trees of a take that store a common chunk only once
    trash       lists of objects that are *marked* for deletion after a *grace period*
    large       a repository that is pruned by *folder*, the first two digits of a pack's digest

Internal: the public API is what `cw_snapshot` itself exports.
"""

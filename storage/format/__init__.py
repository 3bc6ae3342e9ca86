"""The stored formats: how pages become chunks, and the bytes of packs, indexes, manifests and commits.

Data passes through `chunker.py`, `chunk_ids.py`, `compressor.py` and `packs.py`, in that order.
docs/internals/repository.md specifies every byte.
"""

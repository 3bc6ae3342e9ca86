"""Writing snapshots: from pages to packs, an index, a manifest and the commit.

Start with `writer.py`, which stores one tree. `safe_commit.py` commits the snapshot, and `copier.py` copies
one to another repository.
"""

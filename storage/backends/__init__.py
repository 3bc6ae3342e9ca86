"""Backends: where a repository's objects are kept, in a directory, in S3, or in another cloud's store.

Start with `backend.py`, the interface that all implement. `urls.py` chooses a backend for an address, and
`layout.py` names the objects.
"""

"""Backends: where a repository's objects are kept, in a directory or an S3 bucket.

Start with `backend.py`, the interface that both implement. `urls.py` chooses a backend for an address, and
`layout.py` names the objects.
"""

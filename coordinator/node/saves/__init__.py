"""Uploads the saves that wait in this node's cache, after their jobs have gone (docs/internals/cache.md)."""

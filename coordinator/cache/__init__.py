"""Agents' caches of repository objects, and the backends that use them (docs/internals/cache.md)."""

"""A node's side of fetching a snapshot's packs before its restore (docs/internals/cache.md)."""

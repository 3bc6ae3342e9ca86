"""The agent's part for pods that admission has wrapped (docs/internals/unchanged-pods.md)."""

"""The policy's part for unchanged jobs in Kubernetes (docs/internals/unchanged-pods.md)."""

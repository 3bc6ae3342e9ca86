"""What is recorded about unchanged jobs in Kubernetes (docs/internals/unchanged-pods.md)."""

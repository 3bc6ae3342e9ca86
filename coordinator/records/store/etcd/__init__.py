"""The store in etcd, called over gRPC. Start at `store.py`; see docs/internals/cluster-store.md."""

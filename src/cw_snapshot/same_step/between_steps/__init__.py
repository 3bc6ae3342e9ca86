"""The hook that lets a take cut between two steps of a torch job (docs/internals/nccl.md)."""

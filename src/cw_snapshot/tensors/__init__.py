"""Tensors in a repository: application checkpoints, and versions of weights (docs/internals/tensors.md).

This runs inside a user's training process, so it needs no root. It knows tensors as bytes with a dtype and a
shape; `cw_snapshot.torch` adds what needs torch.
"""

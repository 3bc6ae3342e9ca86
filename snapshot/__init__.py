"""The node engine: one tree -> skeleton + pages, and back.

Knows /proc, ptrace, CRIU and GPUs. Knows no network, no store and no other node.

Internal: the public API is what `cw_snapshot` itself exports.
"""

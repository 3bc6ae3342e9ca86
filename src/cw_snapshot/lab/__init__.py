"""The lab: a virtual cluster on one machine, with network namespaces as nodes and links that can be cut.

Start with `labs.py`, which creates and removes labs; `topology.py` has the picture. This package does not
handle jobs or snapshots, and starts agents as separate programs.

Internal: the public API is what `cw_snapshot` itself exports.
"""

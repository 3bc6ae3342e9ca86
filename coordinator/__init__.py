"""The job: take, restore, state and settings. The only room that talks to other nodes.

Internal: the public API is what `cw_snapshot` itself exports.
"""

"""Everything that concerns a whole job: take, restore, migration, recovery, policies and agents.

This is the only package that talks to other nodes. docs/concepts.md has the map of its folders.
All of it is internal: the public API is what `cw_snapshot` itself exports.
"""

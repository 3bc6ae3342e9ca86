"""Everything that concerns a whole job: take, restore, migration, recovery, policies and agents.

This is the only package that talks to other nodes. docs/concepts.md has the map of its folders. The three
modules at this level only keep names that processes of older releases use. All of it is internal: the public
API is what `cw_snapshot` itself exports.
"""

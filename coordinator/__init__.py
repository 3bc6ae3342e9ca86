"""Everything that concerns a whole job: take, restore, migration, recovery, policies and agents.

This is the only package that talks to other nodes. The modules at this level are shared by its sub-packages:
settings, the state directory, trusted paths, signals and resource limits. All of it is internal: the public
API is what `cw_snapshot` itself exports.
"""

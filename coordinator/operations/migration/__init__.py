"""Live migration of a job, as the coordinator runs it.

`migrate.py` drives the phases, and `commit.py` is the coordinator's side of the two-phase commit. What each
node does is in coordinator/node/phases/migration/. docs/internals/migration.md describes the protocol.
"""

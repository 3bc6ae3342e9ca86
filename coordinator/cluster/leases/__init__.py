"""A command's side of the leases that keep a job from running twice (docs/internals/leases.md).

Start with `job_leases.py`. `quorum.py` asks the witnesses, and `witness_choice.py` chooses them. A node's
side is coordinator/node/lease_witness.py and `lease_guard.py`.
"""

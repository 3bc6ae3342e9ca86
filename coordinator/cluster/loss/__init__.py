"""Whether a job is whole, has ended, has lost trees, or needs proof that a node is dead.

`assessment.assess` decides that for every caller, and `proofs.ACCEPTED_PROOFS` says which proof counts.
Only `evidence`, `node_survey` and `running_trees` ask anybody; the other modules are pure.
"""

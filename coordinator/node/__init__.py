"""What runs on a node for one tree, in an agent's worker or in the command itself.

Knows nothing of the job's other trees.
"""

"""The unchanged commands against thousands of real agents whose trees are hollow, as in Kubernetes' kubemark.

docs/internals/hollow-nodes.md says what is real, and what is replaced.
"""

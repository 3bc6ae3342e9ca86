"""What `--gpu` chooses for a job, the stored verdicts by which it chooses, and what such a job needs of other
nodes (docs/internals/gpu-choice.md).
"""

"""The agent's part for pods that admission has wrapped (docs/internals/unchanged-pods.md), and its self-check
for the unchanged jobs of both schedulers.
"""

"""resume-or-run, and notices that a node will be taken away.

Knows nothing of phases: it calls lead/.
"""

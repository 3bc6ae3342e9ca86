"""What runs on a node: the agent, its workers, and their work on one tree, which knows nothing of the others.

Start with `agent.py` and `worker.py`. `jobs/` starts trees and reads their logs, `operations/` takes and
restores them, `migration/` migrates them, and `monitoring/` reads sensors. Without a cluster, the command
runs `jobs/` and `operations/` in its own process.
"""

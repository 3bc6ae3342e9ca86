"""What runs on a node: the agent, its workers, and their work on one tree, which knows nothing of the others.

Start with `agent.py` and `worker.py`. `jobs/` starts trees and reads their logs, `phases/` takes, restores
and migrates them, and `monitoring/` reads sensors. `quotas/` gives each owner a share of the agent. Without a
cluster, the command runs `jobs/` and `phases/` in its own process.
"""

"""Access to the Kubernetes API server, for agents, policy runners and the cluster's store.

`api` is the client. `peers` and `certificates` set up an agent's pod, and `pods` parses what policies need.
"""

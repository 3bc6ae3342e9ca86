"""Read-only access to the Kubernetes API server, for agents and policy runners.

`api` is the client. `peers` and `certificates` set up an agent's pod, and `pods` parses what policies need.
"""

"""Access to the Kubernetes API server, for agents, policy runners and the cluster's store.

`api` is the client. `peers` and `certificates` set up an agent's pod, and `pods` parses what policies need.
`pod_checks` and `pod_release` have a Job make the pod to migrate into, and `events` reports on pods.
"""

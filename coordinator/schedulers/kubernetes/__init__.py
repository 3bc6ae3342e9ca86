"""What agents and policy runners read and change in Kubernetes.

`peers` and `certificates` set up an agent's pod, and `pods` parses what policies need. `pod_checks` and
`pod_release` have a Job make the pod to migrate into, and `events` reports on pods. The client is
coordinator/protocol/kubernetes_api.py.
"""

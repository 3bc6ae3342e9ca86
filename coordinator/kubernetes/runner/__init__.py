"""The policy's part for unchanged jobs in Kubernetes (docs/internals/unchanged-pods.md).

A run is one workload, such as a Job, across the restarts of its pods. A pod is "wrapped" if our webhook has
changed it to run under cw-snapshot. Such a pod needs our CSI driver on its node to start.
"""

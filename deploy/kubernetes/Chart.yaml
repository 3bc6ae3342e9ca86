# docs/guides/kubernetes-cluster.md has the commands.
apiVersion: v2
name: cw-snapshot
description: The agents that snapshot, restore and migrate training jobs
version: 0.4.0
kubeVersion: ">=1.30.0-0"

# This folder is also a Helm chart, which reads the same files as kustomize: docs/guides/kubernetes-cluster.md.
apiVersion: v2
name: cw-snapshot
description: The agents that snapshot, restore and migrate training jobs
version: 0.4.0
kubeVersion: ">=1.30.0-0"

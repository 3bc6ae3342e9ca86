# Whoever can create pods or read Secrets here is root on every node with an agent.
apiVersion: v1
kind: Namespace
metadata:
  name: cw-snapshot
  labels:
    pod-security.kubernetes.io/enforce: privileged
    {{- if .Values.protect }}
    cw-snapshot/kept: "true"
    {{- end }}
  # It may have the repository's key, which `helm uninstall` must not delete.
  annotations: {helm.sh/resource-policy: keep}
---
# GKE admits pods of a system priority class only in a namespace that has a quota for that class.
# The driver needs it, and outlasts the chart.
apiVersion: v1
kind: ResourceQuota
metadata: {name: agents, namespace: cw-snapshot{{ if .Values.protect }}, {{ include "kept" . }}{{ end }}}
spec:
  hard: {pods: 100k}  # no limit: one for each node
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]

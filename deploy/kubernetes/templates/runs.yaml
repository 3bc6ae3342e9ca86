{{- if .Values.protect }}
# The records of unchanged jobs, and the rights to find those jobs. The drivers must not write in cw-snapshot-store.
apiVersion: v1
kind: Namespace
metadata: {name: cw-snapshot-runs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: runs, namespace: cw-snapshot-runs}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get, list, create, update, delete]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: runs, namespace: cw-snapshot-runs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: runs}
subjects:
  - {kind: ServiceAccount, name: agent, namespace: cw-snapshot}
  - {kind: ServiceAccount, name: driver, namespace: cw-snapshot}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cw-snapshot-protect}
rules:
  - {apiGroups: [""], resources: [namespaces, pods], verbs: [get, list]}
  # A pod's run, its size, and whether it is over.
  {{- include "owner-rights" (list "get" "list") }}
  # Which nodes lack the driver.
  - {apiGroups: [storage.k8s.io], resources: [csinodes], verbs: [list]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  # Whether an evicted pod is on a spot node.
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cw-snapshot-protect}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cw-snapshot-protect}
subjects:
  - {kind: ServiceAccount, name: agent, namespace: cw-snapshot}
  - {kind: ServiceAccount, name: driver, namespace: cw-snapshot}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cw-snapshot-requests}
rules:
  # The annotations by which users ask for takes and pins. No workload is ever changed.
  {{- include "owner-rights" (list "watch") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cw-snapshot-requests}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cw-snapshot-requests}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: driver, namespace: cw-snapshot}
rules: [{apiGroups: [""], resources: [configmaps], resourceNames: [policy], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: driver, namespace: cw-snapshot}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: driver}
subjects: [{kind: ServiceAccount, name: driver, namespace: cw-snapshot}]
{{- end }}

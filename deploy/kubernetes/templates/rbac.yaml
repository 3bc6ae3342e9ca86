apiVersion: v1
kind: ServiceAccount
metadata:
  name: agent
  namespace: cw-snapshot
  {{- with include "account-annotations" . }}
  annotations: {{ . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cw-snapshot-agent}
rules:
  # Labels, owners and deletion of the jobs' pods.
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  # Which nodes are cordoned, tainted or gone.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cw-snapshot-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cw-snapshot-agent}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: agent, namespace: cw-snapshot}
rules:
  # The other agents' addresses.
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  # The key of a new repository. Without other verbs, no Secret can be read, replaced or deleted.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: agent, namespace: cw-snapshot}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: agent}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]

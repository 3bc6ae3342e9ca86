# The cluster's store: records of jobs as ConfigMaps, and holds as Leases. It has a namespace of its own, so
# that the agents can't edit their settings. Whoever can write here is root on every node with an agent.
apiVersion: v1
kind: Namespace
metadata: {name: cw-snapshot-store}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: store, namespace: cw-snapshot-store}
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [get, list, create, update, delete]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, create, update, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: store, namespace: cw-snapshot-store}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: store}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]

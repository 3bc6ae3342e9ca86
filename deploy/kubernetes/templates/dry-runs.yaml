{{- if .Values.protect }}
# `doctor` creates a pod as a dry run in each labelled namespace. A role can't be limited to dry runs, and whoever
# creates a pod can use any account and Secret of its namespace. So this policy refuses the agents every other pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cw-snapshot-dry-runs
  annotations: {admissions.enforcer/disabled: "true"}  # AKS must exempt no namespace
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - {name: is-an-agent, expression: "request.userInfo.username == 'system:serviceaccount:cw-snapshot:agent'"}
  validations:
    - expression: request.?dryRun.orValue(false) && namespaceObject.metadata.?labels[?'cw-snapshot/protect'].orValue('') == 'true'
      reason: Forbidden
      message: the agents of cw-snapshot may create a pod only as a dry run, in a protected namespace
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cw-snapshot-dry-runs
  annotations: {admissions.enforcer/disabled: "true"}
spec:
  policyName: cw-snapshot-dry-runs
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cw-snapshot-dry-runs}
rules: [{apiGroups: [""], resources: [pods], verbs: [create]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cw-snapshot-dry-runs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cw-snapshot-dry-runs}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]
{{- end }}

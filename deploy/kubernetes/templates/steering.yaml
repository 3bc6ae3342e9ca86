{{- if .Values.protect }}
# Keeps the new pods of saved jobs off the nodes that can't restore them. The leading agent fills the ConfigMap, and
# labels the nodes with their kinds.
apiVersion: v1
kind: ConfigMap
metadata: {name: steering, namespace: cw-snapshot}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: steering, namespace: cw-snapshot}
rules: [{apiGroups: [""], resources: [configmaps], resourceNames: [steering], verbs: [get, update]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: steering, namespace: cw-snapshot}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: steering}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cw-snapshot-steering}
rules: [{apiGroups: [""], resources: [nodes], verbs: [patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cw-snapshot-steering}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cw-snapshot-steering}
subjects: [{kind: ServiceAccount, name: agent, namespace: cw-snapshot}]
{{- with include "admission-policy-api" . }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $expression := print "Object.spec.affinity.nodeAffinity." $required ".nodeSelectorTerms.matchExpressions" }}
---
# coordinator/kubernetes/admission/affinity.py has the same rules with their reasons, and a test compares the two.
apiVersion: {{ . }}
kind: MutatingAdmissionPolicy
metadata: {name: cw-snapshot-steering}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints:
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - name: has-an-owner-and-no-node
      expression: >-
        object.spec.?nodeName.orValue('') == '' &&
        object.metadata.?ownerReferences.orValue([]).exists(o, o.?controller.orValue(false))
  variables:
    - {name: labels, expression: "object.metadata.?labels.orValue({})"}
    - name: name
      expression: >-
        variables.labels[?'training.kubeflow.org/operator-name'].orValue('') == 'mpi-operator' ?
          variables.labels[?'training.kubeflow.org/job-name'].orValue('') :
        variables.labels[?'jobset.sigs.k8s.io/jobset-name'].or(variables.labels[?'leaderworkerset.sigs.k8s.io/name']).orValue('')
    - name: key
      expression: >-
        variables.name != '' ? request.namespace + '.' + string(variables.name) :
        string(object.metadata.ownerReferences.filter(o, o.?controller.orValue(false))[0].uid)
    - name: part
      expression: >-
        variables.labels[?'leaderworkerset.sigs.k8s.io/group-index'].or(
          object.metadata.?annotations[?'batch.kubernetes.io/job-completion-index']).orValue('')
    - name: words
      expression: >-
        string(params.?data[?(variables.key + '.' + string(variables.part))].or(params.?data[?variables.key]).orValue('')).split(' ')
    - {name: terms, expression: "object.spec.?affinity.?nodeAffinity.?{{ $required }}.?nodeSelectorTerms.orValue([])"}
    # For each term, whether it has expressions. A pod without terms gets an empty one.
    - {name: filled, expression: "size(variables.terms) == 0 ? [false] : variables.terms.map(t, has(t.matchExpressions))"}
    - {name: path, expression: "'/spec/affinity/nodeAffinity/{{ $required }}/nodeSelectorTerms'"}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          size(variables.words) < 2 ? [] :
          (has(object.spec.affinity) ? [] : [JSONPatch{op: 'add', path: '/spec/affinity', value: {}}]) +
          (object.spec.?affinity.?nodeAffinity.hasValue() ? [] : [JSONPatch{op: 'add', path: '/spec/affinity/nodeAffinity', value: {}}]) +
          (size(variables.terms) > 0 ? [] : [
            JSONPatch{op: 'add', path: '/spec/affinity/nodeAffinity/{{ $required }}', value: {}},
            JSONPatch{op: 'add', path: variables.path, value: [{}]}]) +
          variables.filled.transformList(i, filled, !filled,
            JSONPatch{op: 'add', path: variables.path + '/' + string(i) + '/matchExpressions', value: []}) +
          variables.filled.transformList(i, filled,
            JSONPatch{op: 'copy', from: variables.path + '/' + string(i), path: variables.path + '/-'}) +
          variables.filled.transformList(i, filled,
            JSONPatch{op: 'add', path: variables.path + '/' + string(i) + '/matchExpressions/-', value: {{ $expression }}{
              key: 'cw-snapshot/kind', operator: 'NotIn', values: variables.words.transformList(j, word, j > 0, word)}}) +
          variables.filled.transformList(i, filled,
            JSONPatch{op: 'add', path: variables.path + '/' + string(size(variables.filled) + i) + '/matchExpressions/-', value: {{ $expression }}{
              key: 'cw-snapshot/any-' + variables.words[0], operator: 'Exists'}})
---
apiVersion: {{ . }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-steering}
spec:
  policyName: cw-snapshot-steering
  paramRef: {name: steering, namespace: cw-snapshot, parameterNotFoundAction: Allow}
{{- end }}
{{- end }}

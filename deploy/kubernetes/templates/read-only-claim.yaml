# A namespace may have a claim `cws` of the node's folder with cw-standby, for pods that start it themselves. All
# pods of a node run that program, so none may write there. A PersistentVolume can't enforce that, and the kubelet
# creates a missing subPath even in a read-only volume.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: cw-snapshot-read-only-claim}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  variables:
    - name: volumes
      expression: >-
        object.spec.?volumes.orValue([]).filter(v, v.?persistentVolumeClaim.claimName.orValue('') == 'cws')
  validations:
    - message: "the claim cws needs `readOnly: true` beside its claimName"
      expression: variables.volumes.all(v, v.persistentVolumeClaim.?readOnly.orValue(false))
    - message: mount the claim cws without a subPath
      expression: >-
        variables.volumes.all(v, (object.spec.containers + object.spec.?initContainers.orValue([])).all(c,
        c.?volumeMounts.orValue([]).all(m, m.name != v.name || !(has(m.subPath) || has(m.subPathExpr)))))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-read-only-claim}
spec:
  policyName: cw-snapshot-read-only-claim
  validationActions: [Deny]

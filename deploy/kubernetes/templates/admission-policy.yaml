{{- $api := include "admission-policy-api" . }}
{{- if and .Values.protect $api }}
{{- $save := include "save-seconds" . }}
# Wraps the pods of labelled namespaces. coordinator/schedulers/kubernetes/unchanged/wrapping.py has the same rules
# with their reasons, and a test compares the two.
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicy
metadata: {name: cw-snapshot-protect}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - name: has-a-known-owner
      expression: >-
        object.metadata.?ownerReferences.orValue([]).exists(o, o.?controller.orValue(false) && (
          o.apiVersion + '/' + o.kind in ['batch/v1/Job', 'kubeflow.org/v1/PyTorchJob'] ||
          o.apiVersion + '/' + o.kind == 'apps/v1/StatefulSet' &&
            'leaderworkerset.sigs.k8s.io/name' in object.metadata.?labels.orValue({})))
    - name: has-not-opted-out
      expression: >-
        !(object.metadata.?labels[?'cw-snapshot/protect'].orValue('').lowerAscii() in ['false', 'off', 'no', '0', 'disabled'])
    - name: has-no-wrapper-of-its-own
      expression: >-
        !object.spec.?volumes.orValue([]).exists(v,
          v.name in ['cws', 'cw-snapshot'] || v.?persistentVolumeClaim.claimName.orValue('') == 'cws') &&
        !object.spec.containers.exists(c,
          (c.?command.orValue([]) + c.?args.orValue([])).exists(word, word.matches('cw-standby|resume-or-run')))
    - name: is-in-no-foreign-sandbox
      expression: >-
        object.spec.?os.name.orValue('') != 'windows' &&
        object.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') != 'windows' &&
        !object.spec.?hostPID.orValue(false) && object.spec.?hostUsers.orValue(true) &&
        object.spec.?runtimeClassName.orValue('runc').matches('^(nvidia.*|amd|runc|crun)$')
  variables:
    - name: with_gpus
      expression: >-
        object.spec.containers.filter(c, size(c.?resources.?claims.orValue([])) > 0 ||
          c.?resources.?limits.orValue({}).exists(name,
            name.matches('^(nvidia|amd)[.]com/(gpu|mig)') && c.resources.limits[name] != '0')).map(c, c.name)
    # Each sign of the training container outweighs all later ones.
    - name: signs
      expression: >-
        object.spec.containers.map(c,
          (c.name in variables.with_gpus ? 8e14 : 0.0) +
          (c.name in ['pytorch', 'node', 'trainer', 'train', 'training'] ? 4e14 : 0.0) +
          (c.name == object.metadata.?annotations[?'kubectl.kubernetes.io/default-container'].orValue('') ? 2e14 : 0.0) +
          (c.name.matches('proxy|sidecar|exporter|fluent|vault|logger|tensorboard') ? 0.0 : 1e14) +
          quantity(c.?resources.?requests.?memory.orValue('0')).asApproximateFloat())
    - {name: index, expression: "variables.signs.indexOf(variables.signs.max())"}
    - {name: main, expression: "object.spec.containers[variables.index]"}
    - {name: path, expression: "'/spec/containers/' + string(variables.index)"}
    - {name: grace, expression: "object.spec.?terminationGracePeriodSeconds.orValue(30)"}
    - name: is_left_alone
      expression: >-
        size(variables.with_gpus) > 1 || variables.main.?tty.orValue(false) || variables.main.?stdin.orValue(false) ||
        variables.main.?resources.?limits[?'amd.com/gpu'].orValue('0') != '0' ||
        has(variables.main.livenessProbe) || has(variables.main.readinessProbe) || has(variables.main.startupProbe)
  # One mutation, so that a failure leaves no pod half wrapped.
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          variables.is_left_alone ? [] :
          (has(object.metadata.labels) ? [] : [JSONPatch{op: 'add', path: '/metadata/labels', value: {}}]) +
          (has(object.spec.volumes) ? [] : [JSONPatch{op: 'add', path: '/spec/volumes', value: []}]) +
          (has(variables.main.volumeMounts) ? [] : [JSONPatch{op: 'add', path: variables.path + '/volumeMounts', value: []}]) +
          [JSONPatch{op: 'add', path: '/metadata/labels/cw-snapshot~1wrapped', value: 'true'},
           JSONPatch{op: 'add', path: '/spec/terminationGracePeriodSeconds', value: variables.grace + {{ $save }}},
           JSONPatch{op: 'add', path: '/spec/volumes/-', value: Object.spec.volumes{
             name: 'cw-snapshot', csi: Object.spec.volumes.csi{driver: 'cw-snapshot', readOnly: true}}},
           JSONPatch{op: 'add', path: variables.path + '/volumeMounts/-', value: Object.spec.containers.volumeMounts{
             name: 'cw-snapshot', mountPath: '/.cw-snapshot', readOnly: true}},
           JSONPatch{op: 'add', path: variables.path + '/command', value:
             ['/.cw-snapshot/pod/cw-standby', '--pod=' + string(variables.grace) + 's', '--grace={{ $save }}s'] +
             (has(variables.main.command) ? ['--'] + variables.main.command : ['--entry-point', '--'])}]
---
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-protect}
spec: {policyName: cw-snapshot-protect}
{{- end }}

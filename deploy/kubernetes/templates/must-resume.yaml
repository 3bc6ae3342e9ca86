{{- $metadata := "name: cw-snapshot-must-resume" }}
{{- if .Values.protect }}{{ $metadata = print $metadata ", " (include "kept" .) }}{{ end }}
# Refuses what has the annotation cw-snapshot/from, and would start from the beginning. It sees no other object.
# That must hold in every namespace, without `protect`, and while the webhook is away. So only this policy refuses.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { {{- $metadata -}} }
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
      {{- include "workload-rules" . | nindent 4 }}
      # Owners of trainings that we don't resume.
      - apiGroups: [batch, apps, kubeflow.org, ray.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [cronjobs, deployments, mpijobs, rayjobs]
  matchConditions:
    # No other update is refused, so a workload can always be suspended, ended and deleted.
    - name: asks-for-a-snapshot
      expression: >-
        request.operation == 'CREATE' ? {{ include "cel" (list "needs-mark" "") }} :
        !({{ include "source" "object" }} in ['', {{ include "source" "oldObject" }}])
  variables:
    - {name: is_pod, expression: "request.kind.kind == 'Pod'"}
    - {name: is_train_job, expression: "request.kind.kind == 'TrainJob'"}
    - name: templates
      expression: >-
        {{ include "cel" (list "resumed-templates" "object") }}.map(t, t.pod)
    - name: is_wrapped
      expression: object.spec.?volumes.orValue([]).exists(v, v.?csi.driver.orValue('') == 'cw-snapshot')
    - name: reasons
      expression: >-
        (variables.is_pod ? [dyn(object)] : variables.templates).map(pod,
          {{ include "cel" (list "why-left-alone" "pod") }}).filter(code, code != '')
    - name: is_marked
      expression: >-
        !variables.is_train_job ? variables.templates.all(pod, {{ include "is-marked" "pod" }}) :
        'cw-snapshot/must-resume' in object.spec.?annotations.orValue({}) ||
        {{ include "cel" (list "runtime-patches" "object") }}.exists(part, {{ include "is-marked" "part" }})
    # The cause, and the fix.
    - name: refusal
      expression: >-
        variables.is_pod && variables.is_wrapped ? [] :
        {{- if not .Values.protect }}
        ['cw-snapshot protects no unchanged jobs in this cluster', 'ask an administrator to enable `protect` in its chart']
        {{- else }}
        namespaceObject.metadata.?labels[?'cw-snapshot/protect'].orValue('') != 'true' ?
          ['its namespace is not protected', 'ask an administrator for the label cw-snapshot/protect=true on it'] :
        !variables.is_pod && !{{ include "cel" (list "is-known-workload" "object") }} ?
          (request.kind.kind == 'StatefulSet' ?
            ['its pods do not ask for protection', 'give their template the label cw-snapshot/protect=true'] :
            ['cw-snapshot resumes no ' + request.kind.kind + ' of ' + request.kind.group + '/' + request.kind.version,
              'annotate one of these:{{ range include "owners" "" | fromJsonArray }} {{ .name }}{{ end }}']) :
        size(variables.reasons) > 0 ?
          ['its pods are not protected (' + variables.reasons[0] + ')', 'submit the manifest of which the snapshot was taken'] :
        variables.is_pod ?
          ['its pod was not wrapped: it has no owner of a supported kind, or the admission of cw-snapshot is away',
            'run it as a Job; or wait for that admission, after which its owner makes the pod again'] :
        request.operation == 'CREATE' && !variables.is_marked ?
          ['the admission of cw-snapshot is away', 'submit it again later, or tell an administrator'] : []
        {{- end }}
  validations:
    - expression: size(variables.refusal) == 0
      reason: Forbidden
      messageExpression: >-
        'it has cw-snapshot/from, and can\'t resume, because ' + variables.refusal[0] + '. Fix: ' + variables.refusal[1] +
        '. To start from the beginning, submit it without that annotation and cw-snapshot/must-resume'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { {{- $metadata -}} }
spec:
  policyName: cw-snapshot-must-resume
  validationActions: [Deny]
{{- $metadata = replace "must-resume" "runs-once" $metadata }}
---
# `ignoreDisruptions` has made the owner of such a pod replace it although it allows no retry, and that outlasts our
# admission. Only our wrapper keeps the replacement from starting the command again.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { {{- $metadata -}} }
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - name: runs-once
      expression: object.metadata.?annotations[?'cw-snapshot/added-failure-policy'].orValue('') == 'no-retries'
  validations:
    # A wrapped pod has the reason `own-wrapper`. With any other, the owner's first pods were not wrapped either.
    - expression: >-
        !({{ include "cel" (list "has-known-owner" "object") }}) || {{ include "cel" (list "why-left-alone" "object") }} != ''
      reason: Forbidden
      message: >-
        its owner allows no second start, and the admission of cw-snapshot, which would have this pod resume or fail, is
        away or turned off. Fix: wait for that admission, or submit the workload again
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { {{- $metadata -}} }
spec:
  policyName: cw-snapshot-runs-once
  validationActions: [Deny]

{{- $api := include "admission-policy-api" . }}
{{- if and .Values.protect $api }}
{{- $save := include "save-seconds" . }}
# Wraps the pods of labelled namespaces. coordinator/kubernetes/admission/wrapping.py has the same rules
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
        {{ include "cel" (list "has-known-owner" "object") }}
    - name: has-no-reason-against-it
      expression: >-
        {{ include "cel" (list "why-left-alone" "object") }} == ''
  variables:
    - name: index
      expression: >-
        {{ include "cel" (list "training-index" "object") }}
    - {name: main, expression: "object.spec.containers[variables.index]"}
    - {name: path, expression: "'/spec/containers/' + string(variables.index)"}
    - {name: grace, expression: "object.spec.?terminationGracePeriodSeconds.orValue(30)"}
    - name: probes
      expression: >-
        {{ include "cel" (list "probes" "variables.main") }}
  # One mutation, so that a failure leaves no pod half wrapped.
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          (has(object.metadata.labels) ? [] : [JSONPatch{op: 'add', path: '/metadata/labels', value: {}}]) +
          (has(object.spec.volumes) ? [] : [JSONPatch{op: 'add', path: '/spec/volumes', value: []}]) +
          (has(variables.main.volumeMounts) ? [] : [JSONPatch{op: 'add', path: variables.path + '/volumeMounts', value: []}]) +
          {{ include "cel" (list "probe-patches" "variables.main") }} +
          [JSONPatch{op: 'add', path: '/metadata/labels/cw-snapshot~1wrapped', value: 'true'},
           JSONPatch{op: 'add', path: '/spec/terminationGracePeriodSeconds', value: variables.grace + {{ $save }}},
           JSONPatch{op: 'add', path: '/spec/volumes/-', value: Object.spec.volumes{
             name: 'cw-snapshot', csi: Object.spec.volumes.csi{driver: 'cw-snapshot', readOnly: true}}},
           JSONPatch{op: 'add', path: variables.path + '/volumeMounts/-', value: Object.spec.containers.volumeMounts{
             name: 'cw-snapshot', mountPath: '/.cw-snapshot', readOnly: true}},
           JSONPatch{op: 'add', path: variables.path + '/command', value:
             ['/.cw-snapshot/pod/cw-standby', '--pod=' + string(variables.grace) + 's', '--grace={{ $save }}s'] +
             (object.metadata.?annotations[?'cw-snapshot/added-failure-policy'].orValue('') == 'no-retries' ? ['--require-proof'] : []) +
             ({{ include "must-resume" "object" }} ? ['--must-resume'] : []) +
             (has(variables.main.command) ? ['--'] + variables.main.command : ['--entry-point', '--'])}]
---
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-protect}
spec: {policyName: cw-snapshot-protect}
---
# Marks the pod templates of a workload that asks for a snapshot. resume_mark.py has the same rules with their reasons.
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicy
metadata: {name: cw-snapshot-resume-mark}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    resourceRules: {{- include "workload-rules" . | nindent 4 }}
  matchConditions:
    - name: needs-the-mark
      expression: >-
        {{ include "cel" (list "needs-mark" "") }}
  variables:
    - name: templates
      expression: >-
        {{ include "cel" (list "resumed-templates" "object") }}
    - name: paths
      expression: >-
        variables.templates.transformList(i, t,
          {{- range include "owners" "" | fromJsonArray }}
          {{- if .has_template }}
          {{ include "requested-kind" "" }} == '{{ .reference }}' ? '/spec/template' :
          {{- else if .roles }}
          {{ include "requested-kind" "" }} == '{{ .reference }}' ?
            '/spec/{{ .roles.field }}/' + string({{ .roles.is_list | ternary "i" "t.key" }}) + '/template' :
          {{- end }}
          {{- end }}
          request.kind.kind == 'LeaderWorkerSet' ? '/spec/leaderWorkerTemplate/' + string(t.key) :
          '/spec/replicatedJobs/' + string(object.spec.replicatedJobs.map(j, string(j.name)).indexOf(string(t.key))) + '/template/spec/template')
    - {name: gets_annotation, expression: "request.kind.kind == 'TrainJob' && request.operation == 'CREATE'"}
    - name: gets_patch
      expression: >-
        request.kind.kind == 'TrainJob' && !{{ include "cel" (list "runtime-patches" "object") }}.exists(part, {{ include "is-marked" "part" }})
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          variables.templates.transformList(i, t, !has(t.pod.metadata),
            JSONPatch{op: 'add', path: variables.paths[i] + '/metadata', value: {}}) +
          variables.templates.transformList(i, t, !t.pod.?metadata.?annotations.hasValue(),
            JSONPatch{op: 'add', path: variables.paths[i] + '/metadata/annotations', value: {}}) +
          variables.paths.map(path, JSONPatch{op: 'add', path: path + '/metadata/annotations/cw-snapshot~1must-resume', value: 'true'}) +
          (variables.gets_annotation && !has(object.spec.annotations) ? [JSONPatch{op: 'add', path: '/spec/annotations', value: {}}] : []) +
          (variables.gets_annotation ? [JSONPatch{op: 'add', path: '/spec/annotations/cw-snapshot~1must-resume', value: 'true'}] : []) +
          (variables.gets_patch && !has(object.spec.runtimePatches) ? [JSONPatch{op: 'add', path: '/spec/runtimePatches', value: []}] : []) +
          (!variables.gets_patch ? [] : [JSONPatch{op: 'add', path: '/spec/runtimePatches/-', value: {
            'manager': dyn('cw-snapshot/must-resume'),
            'trainingRuntimeSpec': dyn({'template': {'metadata': {'annotations': {'cw-snapshot/must-resume': 'true'}}}})}}])
---
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-resume-mark}
spec: {policyName: cw-snapshot-resume-mark}
---
# Lets an eviction cost a Job no retry, and a refusal end it. failure_policy.py has the same rules with their reasons.
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicy
metadata: {name: cw-snapshot-failure-policy}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    resourceRules: [{apiGroups: [batch], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [jobs]}]
  matchConditions:
    - name: can-have-a-policy
      expression: >-
        object.spec.template.spec.?restartPolicy.orValue('') == 'Never' ||
        {{ .Values.ignoreDisruptions | default false }} && object.spec.?backoffLimit.orValue(6) == 0
    {{- if not .Values.ignoreDisruptions }}
    - name: must-resume
      expression: >-
        {{ include "cel" (list "needs-mark" "") }}
    {{- end }}
  variables:
    - {name: pod, expression: object.spec.template}
    - name: pods
      expression: >-
        object.spec.?completions.orValue(0) > 0 ? object.spec.completions : object.spec.?parallelism.orValue(1)
    - name: has_known_ranks
      expression: >-
        !object.metadata.?ownerReferences.orValue([]).exists(o, o.?controller.orValue(false) && o.kind == 'RayJob') &&
        (variables.pods <= 1 || object.spec.?completionMode.orValue('') == 'Indexed' && variables.pods <= 4096)
    - {name: has_no_policy, expression: "request.operation == 'CREATE' && !has(object.spec.podFailurePolicy)"}
    - name: ignores_disruptions
      expression: >-
        {{ .Values.ignoreDisruptions | default false }} && variables.has_no_policy && variables.has_known_ranks &&
        {{ include "cel" (list "why-left-alone" "variables.pod") }} == ''
    - {name: rules, expression: "size(object.spec.?podFailurePolicy.?rules.orValue([]))"}
    - name: fails_if_refused
      expression: >-
        (variables.pod.spec.restartPolicy == 'Never' || variables.ignores_disruptions || request.operation == 'UPDATE') &&
        {{ include "cel" (list "needs-mark" "") }} &&
        (request.operation == 'CREATE' ? variables.rules < 20 :
          variables.rules > 0 && size(oldObject.spec.?podFailurePolicy.?rules.orValue([])) == variables.rules + 1)
    - {name: gets_policy, expression: "variables.ignores_disruptions || variables.has_no_policy && variables.fails_if_refused"}
    - name: keeps_policy
      expression: >-
        request.operation == 'UPDATE' && has(object.spec.podFailurePolicy) &&
        'cw-snapshot/added-failure-policy' in variables.pod.metadata.?annotations.orValue({})
    - name: mark
      expression: >-
        !variables.ignores_disruptions ? 'fails-if-refused' :
        object.spec.?backoffLimitPerIndex.or(object.spec.?backoffLimit).orValue(6) == 0 ? 'no-retries' : 'has-retries'
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          (variables.gets_policy || variables.keeps_policy ?
            [JSONPatch{op: 'add', path: '/spec/podReplacementPolicy', value: 'Failed'},
             JSONPatch{op: 'add', path: '/spec/template/spec/restartPolicy', value: 'Never'}] : []) +
          (variables.gets_policy && !has(variables.pod.metadata.annotations) ?
            [JSONPatch{op: 'add', path: '/spec/template/metadata/annotations', value: {}}] : []) +
          (!variables.gets_policy ? [] : [
            JSONPatch{op: 'add', path: '/spec/template/metadata/annotations/cw-snapshot~1added-failure-policy',
              value: variables.mark},
            JSONPatch{op: 'add', path: '/spec/podFailurePolicy', value: {'rules': []}}]) +
          (!variables.ignores_disruptions ? [] : [JSONPatch{op: 'add', path: '/spec/podFailurePolicy/rules/-', value: {
            'action': dyn('Ignore'), 'onPodConditions': dyn([{'type': 'DisruptionTarget', 'status': 'True'}])}}]) +
          (!variables.fails_if_refused ? [] : [JSONPatch{op: 'add', path: '/spec/podFailurePolicy/rules/-', value: {
            'action': dyn(has(object.spec.backoffLimitPerIndex) ? 'FailIndex' : 'FailJob'),
            'onExitCodes': dyn({
              'containerName': dyn(variables.pod.spec.containers[{{ include "cel" (list "training-index" "variables.pod") }}].name),
              'operator': dyn('In'), 'values': dyn([3])})}}])
---
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-failure-policy}
spec: {policyName: cw-snapshot-failure-policy}
{{- if .Values.ignoreDisruptions }}
{{- range include "restartable-owners" "" | fromJsonArray }}
---
# Has the roles without retries resume or fail. failure_policy.py has the same rules with their reasons.
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicy
metadata: {name: cw-snapshot-failure-policy-{{ .plural }}}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    resourceRules: {{- include "admission-rule" . | trim | nindent 6 }}
  variables:
    - {name: roles, expression: object.spec.{{ .roles.field }}}
    - {name: has_no_retries, expression: "object.spec.?runPolicy.?backoffLimit.orValue(1) == 0"}
    - name: may_change
      expression: >-
        !has(object.spec.elasticPolicy) && variables.roles.map(name, variables.roles[name].template).all(pod,
          {{ include "cel" (list "why-left-alone" "pod") }} == '')
    - name: names
      expression: >-
        variables.roles.filter(name, request.operation == 'UPDATE' ?
          'cw-snapshot/added-failure-policy' in variables.roles[name].template.?metadata.?annotations.orValue({}) :
          variables.may_change &&
          {{- with .restarts }}
          (variables.has_no_retries || variables.roles[name].?restartPolicy.orValue('{{ .default }}') == 'Never'))
          {{- else }}
          variables.has_no_retries && name == 'Launcher')
          {{- end }}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        {{- $path := print "'/spec/" .roles.field "/' + string(name)" }}
        expression: >-
          {{- if .restarts }}
          (size(variables.names) > 0 && variables.has_no_retries ?
            [JSONPatch{op: 'add', path: '/spec/runPolicy/backoffLimit', value: 1}] : []) +
          variables.names.map(name, JSONPatch{op: 'add', path: {{ $path }} + '/restartPolicy', value: 'ExitCode'}) +
          {{- end }}
          variables.names.map(name, !has(variables.roles[name].template.metadata),
            JSONPatch{op: 'add', path: {{ $path }} + '/template/metadata', value: {}}) +
          variables.names.map(name, !variables.roles[name].template.?metadata.?annotations.hasValue(),
            JSONPatch{op: 'add', path: {{ $path }} + '/template/metadata/annotations', value: {}}) +
          variables.names.map(name, JSONPatch{op: 'add',
            path: {{ $path }} + '/template/metadata/annotations/cw-snapshot~1added-failure-policy', value: 'no-retries'})
---
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: cw-snapshot-failure-policy-{{ .plural }}}
spec: {policyName: cw-snapshot-failure-policy-{{ .plural }}}
{{- end }}
{{- end }}
{{- end }}

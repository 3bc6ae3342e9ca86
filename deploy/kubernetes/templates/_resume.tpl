{{- /* The rules of resume_mark.py, as expressions of CEL. Unless it says otherwise, each takes a workload. */}}

{{- /* Each pod template, with the `key` under which its workload has it. */}}
{{- define "pod-templates" }}
  {{- $workload := . }}
  {{- $owners := include "owners" "" | fromJsonArray }}
  ({{ include "requested-kind" "" }} in [{{ range $owners }}{{ if .has_template }}'{{ .reference }}', {{ end }}{{ end }}] ?
    [{'key': dyn(''), 'pod': dyn({{ . }}.spec.template)}] :
    {{ . }}.?spec.?replicatedJobs.orValue([]).map(j, {'key': dyn(j.name), 'pod': dyn(j.?template.?spec.?template.orValue({}))}) +
    {{- range $owners }}{{ with .roles }}{{ if .is_list }}
    {{ $workload }}.?spec.?{{ .field }}.orValue([]).map(role, {'key': dyn(''), 'pod': dyn(role.?template.orValue({}))}) +
    {{- else }}
    {{ $workload }}.?spec.?{{ .field }}.orValue({}).map(role,
      {'key': dyn(role), 'pod': dyn({{ $workload }}.spec.{{ .field }}[role].?template.orValue({}))}) +
    {{- end }}{{ end }}{{ end }}
    ['leaderTemplate', 'workerTemplate'].filter(name, name in {{ . }}.?spec.?leaderWorkerTemplate.orValue({})).map(name,
      {'key': dyn(name), 'pod': dyn({{ . }}.spec.leaderWorkerTemplate[name])}))
{{- end }}

{{- /* Without those of a JobSet's downloads. */}}
{{- define "resumed-templates" }}
  {{ include "pod-templates" . }}.filter(t, !{{ . }}.?spec.?replicatedJobs.orValue([]).exists(j,
    j.?dependsOn.orValue([]).exists(need, need.name == t.key && need.status == 'Complete')))
{{- end }}

{{- define "runtime-patches" }}
  {{ . }}.?spec.?runtimePatches.orValue([]).map(p, p.?trainingRuntimeSpec.?template.orValue({}))
{{- end }}

{{- /* The templates of pods, of a JobSet's Jobs, and of a TrainJob's JobSet. */}}
{{- define "templates" }}
  ({{ include "pod-templates" . }}.map(t, t.pod) + {{ include "runtime-patches" . }} +
    {{ . }}.?spec.?replicatedJobs.orValue([]).map(j, dyn(j.?template.orValue({}))))
{{- end }}

{{- /* The next three take anything that has metadata. */}}
{{- define "source" }}{{ . }}.?metadata.?annotations[?'cw-snapshot/from'].orValue('').trim(){{ end }}
{{- define "is-marked" }}('cw-snapshot/must-resume' in {{ . }}.?metadata.?annotations.orValue({})){{ end }}
{{- define "must-resume" }}({{ include "source" . }} != '' || {{ include "is-marked" . }}){{ end }}

{{- /* Takes no argument. */}}
{{- define "needs-mark" }}
  (request.operation == 'CREATE' ? ([dyn(object)] + {{ include "templates" "object" }}).exists(part, {{ include "must-resume" "part" }}) :
    {{ include "templates" "oldObject" }}.exists(part, {{ include "is-marked" "part" }}))
{{- end }}

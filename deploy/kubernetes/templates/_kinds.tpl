{{- /* What admission and the roles derive from the table of owners, which is in _owners.tpl. */}}

{{- /* The rules of a role. The argument is the list of its verbs. */}}
{{- define "owner-rights" }}
  {{- $verbs := toJson . }}
  {{- range include "owners" "" | fromJsonArray }}
  - {apiGroups: [{{ .group }}], resources: [{{ .plural }}], verbs: {{ $verbs }}}
  {{- end }}
{{- end }}

{{- define "admission-rule" }}
  - {apiGroups: [{{ .group }}], apiVersions: [{{ .version }}], operations: [CREATE, UPDATE], resources: [{{ .plural }}]}
{{- end }}

{{- define "workload-rules" }}
  {{- range include "owners" "" | fromJsonArray }}{{ include "admission-rule" . }}{{ end }}
{{- end }}

{{- /* The rows, as JSON, of the kinds whose roles `ignoreDisruptions` changes. */}}
{{- define "restartable-owners" }}
  {{- $rows := list }}
  {{- range include "owners" "" | fromJsonArray }}
    {{- if or (eq .name "MPIJob") (and .restarts (has "ExitCode" .restarts.at_eviction)) }}{{ $rows = append $rows . }}{{ end }}
  {{- end }}
  {{- toJson $rows }}
{{- end }}

{{- /* The rest are expressions of CEL. This is GROUP/VERSION/KIND of the request's object. */}}
{{- define "requested-kind" }}(request.kind.group + '/' + request.kind.version + '/' + request.kind.kind){{ end }}

{{- /* Whether a pod or a template has the label of a row's `pods`. It takes a list of the two. */}}
{{- define "has-owners-label" }}
  {{- $pod := first . }}
  {{- with last . }}
    {{- if .value }}{{ $pod }}.?metadata.?labels[?'{{ .label }}'].orValue('') == '{{ .value }}'
    {{- else if .label }}'{{ .label }}' in {{ $pod }}.?metadata.?labels.orValue({})
    {{- else }}true{{ end }}
  {{- end }}
{{- end }}

{{- /* The name of the row for which a pod is wrapped, or ''. */}}
{{- define "owner-kind" }}
  {{- $pod := . }}
  [{{ $pod }}.metadata.?ownerReferences.orValue([]).filter(o, o.?controller.orValue(false)).map(o, o.apiVersion + '/' + o.kind)].map(controllers,
    {{- range include "owners" "" | fromJsonArray }}{{ if .pods }}
    '{{ .pods.controller }}' in controllers && {{ include "has-owners-label" (list $pod .pods) }} ? '{{ .name }}' :
    {{- end }}{{ end }} '')[0]
{{- end }}

{{- define "has-known-owner" }}{{ include "owner-kind" . }} != ''{{ end }}

{{- /* Whether the requested workload is of a kind in the table, and makes pods that are. */}}
{{- define "is-known-workload" }}
  {{- $template := print . ".spec.template" }}
  ({{ include "requested-kind" "" }} in [{{ range include "owners" "" | fromJsonArray }}'{{ .reference }}', {{ end }}] &&
    (request.kind.kind != 'StatefulSet'
    {{- range include "owners" "" | fromJsonArray }}{{ if and .pods .pods.label }} ||
      {{ include "has-owners-label" (list $template .pods) }}
    {{- end }}{{ end }}))
{{- end }}

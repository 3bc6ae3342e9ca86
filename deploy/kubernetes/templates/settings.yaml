apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: cw-snapshot}
data: {{ include "settings" . }}
{{- $default_policy := .Files.Get (.Values.gpu | default false | ternary "policies/gpu.yaml" "policies/default.yaml") }}
{{- /* An upgrade keeps its retention. `helm template` can't look anything up, so it counts as an upgrade. */}}
{{- $installed := lookup "v1" "ConfigMap" "cw-snapshot" "policy" }}
{{- $is_new := and (lookup "v1" "Namespace" "" "kube-system") (not $installed) }}
{{- $short_retention := "keep_completed_for: 1h\n" }}
{{- if or $is_new (hasSuffix $short_retention (dig "data" "policy.yaml" "" $installed)) }}
  {{- $default_policy = print $default_policy $short_retention }}
{{- end }}
---
# The runners reload it.
apiVersion: v1
kind: ConfigMap
metadata: {name: policy, namespace: cw-snapshot}
data: {policy.yaml: {{ .Values.policy | default $default_policy | toJson }}}

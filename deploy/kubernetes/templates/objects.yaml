{{- include "check-values" .Values }}
{{- include "check-settings" . }}
{{- $base := .Files.Get "base/kustomization.yaml" | fromYaml }}
{{- $gpu := .Files.Get "gpu/kustomization.yaml" | fromYaml }}
{{- $account_annotations := dict }}
{{- include "set-as-text" (dict "to" $account_annotations "values" (.Values.serviceAccount | default dict).annotations) }}
{{- range without $base.resources "agent.yaml" }}
  {{- range $text := $.Files.Get (print "base/" .) | splitList "\n---\n" }}
    {{- $object := fromYaml $text }}
    {{- if and $account_annotations (eq $object.kind "ServiceAccount") }}
      {{- $_ := set $object.metadata "annotations" $account_annotations }}
      {{- $text = toYaml $object }}
    {{- end }}
    {{- /* The driver outlasts the chart, and needs these two. */}}
    {{- $kind_and_name := print $object.kind "/" $object.metadata.name }}
    {{- if and $.Values.protect (has $kind_and_name (list "Namespace/cw-snapshot" "ResourceQuota/agents")) }}
      {{- $_ := merge $object.metadata (printf "{%s}" (include "kept" $) | fromYaml) }}
      {{- $text = toYaml $object }}
    {{- end }}
---
{{ $text }}
  {{- end }}
{{- end }}
{{- if .Values.healing }}
---
{{ .Files.Get "healing/rbac.yaml" }}
{{- end }}

{{- $settings := dict }}
{{- $literals := (first $base.configMapGenerator).literals }}
{{- $policy_file := "base/policy.yaml" }}
{{- if .Values.gpu }}
  {{- $literals = concat $literals (first $gpu.configMapGenerator).literals }}
  {{- $policy_file = "gpu/policy.yaml" }}
{{- end }}
{{- range $literals }}
  {{- $_ := set $settings (splitn "=" 2 .)._0 (splitn "=" 2 .)._1 }}
{{- end }}
{{- if .Values.requireDeathProof }}
  {{- $_ := set $settings "CW_SNAPSHOT_REQUIRE_DEATH_PROOF" "true" }}
{{- end }}
{{- include "set-as-text" (dict "to" $settings "values" .Values.settings) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: cw-snapshot}
data: {{ toJson $settings }}
{{- $default_policy := .Files.Get $policy_file }}
{{- /* An upgrade keeps its retention. `helm template` can't look anything up, so it counts as an upgrade. */}}
{{- $installed := lookup "v1" "ConfigMap" "cw-snapshot" "policy" }}
{{- $is_new := and (lookup "v1" "Namespace" "" "kube-system") (not $installed) }}
{{- $short_retention := "keep_completed_for: 1h\n" }}
{{- if or $is_new (hasSuffix $short_retention (dig "data" "policy.yaml" "" $installed)) }}
  {{- $default_policy = print $default_policy $short_retention }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: policy, namespace: cw-snapshot}
data: {policy.yaml: {{ .Values.policy | default $default_policy | toJson }}}

{{- $agent := .Files.Get "base/agent.yaml" | fromYaml }}
{{- $pod := $agent.spec.template.spec }}
{{- $_ := set $agent.spec.template.metadata.annotations "checksum/settings" (toJson $settings | sha256sum) }}
{{- /* A cloud gives a pod its account's role only when the pod is created. */}}
{{- with $account_annotations }}
  {{- $_ := set $agent.spec.template.metadata.annotations "checksum/account" (toJson . | sha256sum) }}
{{- end }}
{{- $_ := mergeOverwrite $pod.nodeSelector .Values.nodeSelector }}
{{- range concat $pod.initContainers $pod.containers }}
  {{- $_ := set . "image" $.Values.image }}
{{- end }}
{{- range $pod.volumes }}
  {{- if eq .name "standby" }}{{ $_ := set .hostPath "path" $.Values.hostFolder }}{{ end }}
{{- end }}
{{- if .Values.leastPrivilege }}
  {{- $patch := (first (.Files.Get "least-privilege/kustomization.yaml" | fromYaml).patches).patch | fromYamlArray }}
  {{- range $pod.containers }}
    {{- if .securityContext.privileged }}{{ $_ := set . "securityContext" (first $patch).value }}{{ end }}
  {{- end }}
{{- end }}
{{- if .Values.selinux }}
  {{- $more := ((first (.Files.Get "selinux/kustomization.yaml" | fromYaml).patches).patch | fromYaml).spec.template.spec }}
  {{- $_ := set $pod "securityContext" $more.securityContext }}
  {{- $_ := set $pod "volumes" (concat $more.volumes $pod.volumes) }}
  {{- range $container := $pod.containers }}
    {{- range $more.containers }}
      {{- if eq .name $container.name }}
        {{- $_ := set $container "volumeMounts" (concat .volumeMounts $container.volumeMounts) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and .Values.gpu (kindIs "invalid" .Values.runtimeClassName) }}
  {{- $_ := set $pod "runtimeClassName" (first ((first $gpu.patches).patch | fromYamlArray)).value }}
{{- end }}
{{- include "pass-through" (dict "agent" $agent "values" .Values) }}
---
{{- /* `helm template` does not print NOTES.txt. */}}
{{- include "warnings" . | replace "\nWARNING" "\n# WARNING" }}
{{ toYaml $agent }}

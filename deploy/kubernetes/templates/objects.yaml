{{- range $name, $_ := .Values }}
  {{- if not (has $name (list "image" "settings" "policy" "nodeSelector" "healing" "leastPrivilege" "selinux" "hostFolder" "global")) }}
    {{- fail (printf "there is no value %q; values.yaml lists them" $name) }}
  {{- end }}
{{- end }}
{{- /* The text "false" would count as true, and grant the rights. */}}
{{- range $name, $kind := dict "image" "string" "healing" "bool" "leastPrivilege" "bool" "selinux" "bool" }}
  {{- if not (kindIs $kind (get $.Values $name)) }}
    {{- fail (printf "the value %q must be a %s, as in values.yaml; not %s" $name $kind (toJson (get $.Values $name))) }}
  {{- end }}
{{- end }}
{{- $base := .Files.Get "base/kustomization.yaml" | fromYaml }}
{{- range without $base.resources "agent.yaml" }}
---
{{ $.Files.Get (print "base/" .) }}
{{- end }}
{{- if .Values.healing }}
---
{{ .Files.Get "healing/rbac.yaml" }}
{{- end }}

{{- $settings := dict }}
{{- range (first $base.configMapGenerator).literals }}
  {{- $_ := set $settings (splitn "=" 2 .)._0 (splitn "=" 2 .)._1 }}
{{- end }}
{{- range $name, $value := .Values.settings }}
  {{- $_ := set $settings $name (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: cw-snapshot}
data: {{ toJson $settings }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: policy, namespace: cw-snapshot}
data: {policy.yaml: {{ .Values.policy | default (.Files.Get "base/policy.yaml") | toJson }}}

{{- $agent := .Files.Get "base/agent.yaml" | fromYaml }}
{{- $pod := $agent.spec.template.spec }}
{{- $_ := set $agent.spec.template.metadata.annotations "checksum/settings" (toJson $settings | sha256sum) }}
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
---
{{ toYaml $agent }}

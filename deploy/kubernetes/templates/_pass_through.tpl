{{- /* Adds `values` to the map `to` as text, which is all that labels, annotations and variables can be. */}}
{{- define "set-as-text" }}
  {{- range $name, $value := .values }}
    {{- $_ := set $.to $name (kindIs "string" $value | ternary $value (toJson $value)) }}
  {{- end }}
{{- end }}

{{- /* Changes the DaemonSet `agent` by those `values` that are in Kubernetes' own syntax. */}}
{{- define "pass-through" }}
  {{- $values := .values }}
  {{- $metadata := .agent.spec.template.metadata }}
  {{- $pod := .agent.spec.template.spec }}

  {{- with $values.updateStrategy }}{{ $_ := set $.agent.spec "updateStrategy" . }}{{ end }}
  {{- range $name, $_ := $values.podLabels }}
    {{- if hasKey $metadata.labels $name }}
      {{- fail (printf "podLabels can't change %q, by which the agents find each other" $name) }}
    {{- end }}
  {{- end }}
  {{- include "set-as-text" (dict "to" $metadata.labels "values" $values.podLabels) }}
  {{- include "set-as-text" (dict "to" $metadata.annotations "values" $values.podAnnotations) }}
  {{- range $name := list "runtimeClassName" "imagePullSecrets" "tolerations" "affinity" "priorityClassName" }}
    {{- with index $values $name }}{{ $_ := set $pod $name . }}{{ end }}
  {{- end }}
  {{- range $container := concat $pod.initContainers $pod.containers }}
    {{- with $values.imagePullPolicy }}{{ $_ := set $container "imagePullPolicy" . }}{{ end }}
  {{- end }}

  {{- $volumes := dict }}
  {{- range concat $pod.volumes ($values.extraVolumes | default list) }}
    {{- if hasKey $volumes .name }}
      {{- fail (printf "extraVolumes: the pod already has a volume %q; choose another name" .name) }}
    {{- end }}
    {{- $_ := set $volumes .name true }}
  {{- end }}
  {{- range $values.extraVolumeMounts }}
    {{- if not (hasKey $volumes .name) }}
      {{- fail (printf "extraVolumeMounts: there is no volume %q; add it to extraVolumes" .name) }}
    {{- end }}
  {{- end }}
  {{- with $values.extraVolumes }}{{ $_ := set $pod "volumes" (concat $pod.volumes .) }}{{ end }}

  {{- /* The other containers only talk to the API server. */}}
  {{- range $container := $pod.containers }}
    {{- if has .name (list "agent" "policy") }}
      {{- with $values.resources }}{{ $_ := set $container "resources" . }}{{ end }}
      {{- with $values.extraEnv }}{{ $_ := set $container "env" (concat ($container.env | default list) .) }}{{ end }}
      {{- with $values.extraVolumeMounts }}
        {{- $_ := set $container "volumeMounts" (concat $container.volumeMounts .) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

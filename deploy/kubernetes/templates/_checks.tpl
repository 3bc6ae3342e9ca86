{{- /* Refuses values that would be ignored or misread. */}}
{{- define "check-values" }}
  {{- $required := dict "image" "string" "healing" "bool" "leastPrivilege" "bool" "selinux" "bool" }}
  {{- /* `helm upgrade --reuse-values` from an older chart leaves these out. */}}
  {{- $optional := dict
    "requireDeathProof" "bool" "gpu" "bool" "runtimeClassName" "string"
    "imagePullSecrets" "list" "imagePullPolicy" "string"
    "serviceAccount" "map" "podAnnotations" "map" "podLabels" "map" "tolerations" "list" "affinity" "map"
    "priorityClassName" "string" "updateStrategy" "map" "resources" "map"
    "extraEnv" "list" "extraVolumes" "list" "extraVolumeMounts" "list" }}
  {{- $known := concat (keys $required $optional) (list "settings" "policy" "nodeSelector" "hostFolder" "global") }}
  {{- range $name, $_ := . }}
    {{- if not (has $name $known) }}
      {{- fail (printf "there is no value %q; values.yaml lists them" $name) }}
    {{- end }}
  {{- end }}

  {{- /* The text "false" would count as true, and grant the rights. */}}
  {{- range $name, $kind := merge (dict) $required $optional }}
    {{- $value := index $ $name }}
    {{- $left_out := and (hasKey $optional $name) (kindIs "invalid" $value) }}
    {{- if not (or $left_out (kindIs ($kind | replace "list" "slice") $value)) }}
      {{- fail (printf "the value %q must be a %s, as in values.yaml; not %s" $name $kind (toJson $value)) }}
    {{- end }}
  {{- end }}
  {{- range $name, $value := .serviceAccount }}
    {{- if ne $name "annotations" }}
      {{- fail (printf "there is no value \"serviceAccount.%s\"; values.yaml lists them" $name) }}
    {{- else if and $value (not (kindIs "map" $value)) }}
      {{- fail (printf "the value \"serviceAccount.annotations\" must be a map; not %s" (toJson $value)) }}
    {{- end }}
  {{- end }}
  {{- range $name := list "imagePullSecrets" "extraEnv" "extraVolumes" "extraVolumeMounts" }}
    {{- range index $ $name }}
      {{- if not (and (kindIs "map" .) (hasKey . "name")) }}
        {{- fail (printf "each entry of %q must be a map with a name, as in [{name: NAME}]; not %s" $name (toJson .)) }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- if and .gpu .leastPrivilege }}
    {{- fail "gpu needs the privileged agent, which may open the GPUs of other pods; set leastPrivilege=false" }}
  {{- end }}
{{- end }}

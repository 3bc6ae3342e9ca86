{{- /* Helm renders the files in reverse order of their names. So a wrong value gets its own message before any other template trips over it. */}}
{{- include "check-values" .Values }}
{{- include "check-settings" . }}
{{- include "check-pod" . }}

{{- /* The rules of wrapping.py, as expressions of CEL. The argument is a pod, a pod template or a container. */}}

{{- /* A custom resource may have a number where a pod has a string. */}}
{{- define "has-gpus" }}
  (size({{ . }}.?resources.?claims.orValue([])) > 0 ||
    {{ . }}.?resources.?limits.orValue({}).exists(name,
      (name.startsWith('amd.com/gpu') ||
        name.startsWith('nvidia.com/') && !name.matches('hostdev|mlnx|rdma|roce|sriov|net|nic')) &&
      string(dyn({{ . }}.resources.limits[name])) != '0'))
{{- end }}

{{- /* Each sign of the training container outweighs all later ones. */}}
{{- define "training-index" }}
  [{{ . }}.spec.containers.map(c,
    ({{ include "has-gpus" "c" }} ? 8e14 : 0.0) +
    (c.name in ['pytorch', 'node', 'trainer', 'train', 'training'] ? 4e14 : 0.0) +
    (c.name == {{ . }}.?metadata.?annotations[?'kubectl.kubernetes.io/default-container'].orValue('') ? 2e14 : 0.0) +
    (c.name.matches('proxy|sidecar|exporter|fluent|vault|logger|tensorboard') ? 0.0 : 1e14) +
    quantity(string(dyn(c.?resources.?requests.?memory.orValue('0')))).asApproximateFloat())
  ].map(signs, signs.indexOf(signs.max()))[0]
{{- end }}

{{- define "has-foreign-sandbox" }}
  ({{ . }}.spec.?os.name.orValue('') == 'windows' ||
    {{ . }}.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') == 'windows' ||
    {{ . }}.spec.?hostPID.orValue(false) || !{{ . }}.spec.?hostUsers.orValue(true) ||
    !{{ . }}.spec.?runtimeClassName.orValue('runc').matches('^(nvidia.*|amd|runc|crun)$'))
{{- end }}

{{- /* The code of the reason, or ''. */}}
{{- define "why-left-alone" }}
  [{{ . }}.spec.containers[{{ include "training-index" . }}]].map(main,
    {{ . }}.spec.?volumes.orValue([]).exists(v,
      v.name in ['cws', 'cw-snapshot'] || v.?persistentVolumeClaim.claimName.orValue('') == 'cws') ||
    {{ . }}.spec.containers.exists(c,
      (c.?command.orValue([]) + c.?args.orValue([])).exists(word, word.matches('cw-standby|resume-or-run'))) ? 'own-wrapper' :
    {{ . }}.?metadata.?labels[?'cw-snapshot/protect'].orValue('').lowerAscii() in ['false', 'off', 'no', '0', 'disabled'] ? 'opted-out' :
    size({{ . }}.spec.containers.filter(c, {{ include "has-gpus" "c" }})) > 1 ? 'several-containers' :
    string(dyn(main.?resources.?limits[?'amd.com/gpu'].orValue('0'))) != '0' ? 'other-gpus' :
    size({{ include "probes" "main" }}) > 0 &&
      ({{ include "may-serve" . }} || {{ include "has-unsupported-probe" "main" }}) ? 'probes' :
    {{ include "has-foreign-sandbox" . }} ? 'sandbox' : '')[0]
{{- end }}

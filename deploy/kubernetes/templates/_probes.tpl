{{- /* The rules of probes.py, as expressions of CEL. The argument is a container. */}}

{{- /* Its probes, each with its `name` and its `probe`. */}}
{{- define "probes" }}
  ({{ range $name := list "livenessProbe" "readinessProbe" "startupProbe" }}
    (has({{ $ }}.{{ $name }}) ? [{'name': dyn('{{ $name }}'), 'probe': dyn({{ $ }}.{{ $name }})}] : []) +
  {{- end }} [])
{{- end }}

{{- /* Whether a pod or template, which is the argument here, is of a kind that allows no probes. */}}
{{- define "may-serve" }}
  ({{ range include "owners" "" | fromJsonArray }}{{ if not .allows_probes }}
    {{ include "requested-kind" "" }} == '{{ .reference }}' || {{ include "has-owners-label" (list $ .pods) }} ||
  {{- end }}{{ end }} false)
{{- end }}

{{- define "has-unsupported-probe" }}
  {{ include "probes" . }}.map(entry, entry.probe).exists(p,
    has(p.exec) ? p.exec.?command.orValue([]).exists(word, word.matches(r'\.pid\b|\bkill\b|/proc/')) :
    !has(p.httpGet) && !has(p.tcpSocket) ||
    [has(p.httpGet) ? p.httpGet : p.tcpSocket].exists(target,
      target.?scheme.orValue('HTTP') != 'HTTP' || target.?host.orValue('') != '' ||
      type(target.port) == string && !{{ . }}.?ports.orValue([]).exists(port, port.?name.orValue('') == target.port) ||
      target.?path.orValue('').matches('[^!%-~]') ||
      target.?httpHeaders.orValue([]).exists(header, (header.name + header.value).contains('$'))))
{{- end }}

{{- define "startup-seconds" }}
  ({{ . }}.livenessProbe.?initialDelaySeconds.orValue(0) + (!has({{ . }}.startupProbe) ? 0 :
    {{ . }}.startupProbe.?initialDelaySeconds.orValue(0) +
    {{ . }}.startupProbe.?periodSeconds.orValue(10) * {{ . }}.startupProbe.?failureThreshold.orValue(3)))
{{- end }}

{{- /* The words for the original of `entry`. */}}
{{- define "original-probe" }}
  (has(entry.probe.exec) ? ['exec'] + entry.probe.exec.?command.orValue([]) :
    [has(entry.probe.httpGet) ? entry.probe.httpGet : entry.probe.tcpSocket].map(target,
      [has(entry.probe.httpGet) ? 'http' : 'tcp',
       string(type(target.port) != string ? target.port :
         {{ . }}.ports.filter(port, port.?name.orValue('') == target.port)[0].containerPort)] +
      (has(entry.probe.httpGet) ? [string(target.?path.orValue('/'))] : []) +
      target.?httpHeaders.orValue([]).map(header, string(header.name) + ': ' + string(header.value)))[0])
{{- end }}

{{- /* The JSON patches for the container at `variables.path`, whose probes are `variables.probes`. */}}
{{- define "probe-patches" }}
  variables.probes.map(entry, !has(entry.probe.exec), JSONPatch{op: 'remove',
    path: variables.path + '/' + string(entry.name) + (has(entry.probe.httpGet) ? '/httpGet' : '/tcpSocket')}) +
  variables.probes.map(entry, JSONPatch{op: 'add', path: variables.path + '/' + string(entry.name) + '/exec', value: {'command':
    ['/.cw-snapshot/pod/cw-standby', '--probe', string(entry.probe.?timeoutSeconds.orValue(1)),
     entry.name == 'livenessProbe' ? string({{ include "startup-seconds" . }}) : '0',
     entry.name == 'readinessProbe' ? '0' : string(entry.probe.?failureThreshold.orValue(3))] +
    {{ include "original-probe" . }} }}) +
  variables.probes.map(entry, JSONPatch{op: 'add', path: variables.path + '/' + string(entry.name) + '/timeoutSeconds',
    value: entry.probe.?timeoutSeconds.orValue(1) + 10}) +
  (variables.probes.all(entry, has(entry.probe.exec)) ? [] :
    (has({{ . }}.env) ? [] : [JSONPatch{op: 'add', path: variables.path + '/env', value: []}]) +
    [JSONPatch{op: 'add', path: variables.path + '/env/-', value: {
      'name': dyn('CW_PROBE_IP'), 'valueFrom': dyn({'fieldRef': {'fieldPath': 'status.podIP'}})}}])
{{- end }}

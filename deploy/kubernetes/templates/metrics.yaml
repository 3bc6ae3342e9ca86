{{- with .Values.metricsFrom }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: agents-metrics, namespace: cw-snapshot}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: cw-snapshot}}
  ingress:
    - from: {{ toJson . }}
      ports: [{protocol: TCP, port: 9465}]
{{- end }}
{{- if .Values.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: agents, namespace: cw-snapshot, labels: {{ include "as-text" (list .Values.podMonitorLabels) }}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: cw-snapshot}}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # deploy/prometheus-alerts.yaml expects this job, and names the instance in its texts.
        - {action: replace, targetLabel: job, replacement: cw-snapshot}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name]}
{{- end }}

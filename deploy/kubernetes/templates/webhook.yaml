{{- if and .Values.protect (not (include "admission-policy-api" .)) }}
{{- /* An upgrade keeps the certificate. With a new one, pods stay unwrapped until the webhook has restarted. */}}
{{- $tls := (lookup "v1" "Secret" "cw-snapshot" "webhook").data }}
{{- if not $tls }}
  {{- $made := genSelfSignedCert "webhook" nil (list "webhook.cw-snapshot.svc") 36500 }}
  {{- $tls = dict "tls.crt" (b64enc $made.Cert) "tls.key" (b64enc $made.Key) }}
{{- end }}
# Wraps the pods of labelled namespaces, where Kubernetes has no MutatingAdmissionPolicy. It can't block a pod.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: cw-snapshot-protect
  # Otherwise AKS edits each namespaceSelector, and the next upgrade with Helm 4 fails with a conflict.
  annotations: {admissions.enforcer/disabled: "true"}
webhooks:
  - name: webhook.cw-snapshot.svc
    failurePolicy: Ignore
    # While it hangs, this is what each pod's creation costs. A controller makes its first pods one by one.
    timeoutSeconds: 2
    sideEffects: None
    admissionReviewVersions: [v1]
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    rules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
      {{- if .Values.ignoreDisruptions }}
      - {apiGroups: [batch], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [jobs]}
      {{- range include "restartable-owners" "" | fromJsonArray }}{{ include "admission-rule" . | trim | nindent 6 }}{{ end }}
      {{- end }}
    clientConfig:
      service: {name: webhook, namespace: cw-snapshot}
      caBundle: {{ index $tls "tls.crt" }}
  # The API server calls these in their order. must-resume.yaml refuses a new workload that this one has missed.
  - name: resume.webhook.cw-snapshot.svc
    failurePolicy: Ignore
    timeoutSeconds: 2
    sideEffects: None
    admissionReviewVersions: [v1]
    namespaceSelector: {matchLabels: {cw-snapshot/protect: "true"}}
    rules: {{- include "workload-rules" . | nindent 4 }}
    matchConditions:
      - name: needs-the-mark
        expression: >-
          {{ include "cel" (list "needs-mark" "") }}
    clientConfig:
      service: {name: webhook, namespace: cw-snapshot, path: /resume}
      caBundle: {{ index $tls "tls.crt" }}
  # NCCL's plugins. The webhook is not told a namespace's labels, so each combination has its own path.
  {{- range list (list "link-failover" "stragglers") (list "link-failover") (list "stragglers") }}
  {{- $keys := . }}
  - name: {{ join "." $keys }}.webhook.cw-snapshot.svc
    failurePolicy: Ignore
    timeoutSeconds: 2
    sideEffects: None
    admissionReviewVersions: [v1]
    namespaceSelector:
      matchExpressions:
        {{- range list "link-failover" "stragglers" }}
        - {key: cw-snapshot/{{ . }}, operator: {{ has . $keys | ternary "In" "NotIn" }}, values: ["true"]}
        {{- end }}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
    clientConfig:
      service: {name: webhook, namespace: cw-snapshot, path: /nccl-plugins/{{ join "/" $keys }}}
      caBundle: {{ index $tls "tls.crt" }}
  {{- end }}
---
apiVersion: v1
kind: Secret
metadata: {name: webhook, namespace: cw-snapshot}
type: kubernetes.io/tls
data: {{ toJson $tls }}
---
apiVersion: v1
kind: Service
metadata: {name: webhook, namespace: cw-snapshot}
spec:
  selector: {app.kubernetes.io/name: cw-snapshot-webhook}
  ports: [{port: 443, targetPort: https}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: webhook, namespace: cw-snapshot}
spec:
  # A drain makes new pods just when it may evict one of these.
  replicas: 2
  # Without the webhook, a saved job starts from the beginning. So an old pod goes only once a new one is ready.
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector: {matchLabels: {app.kubernetes.io/name: cw-snapshot-webhook}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: cw-snapshot-webhook}
      annotations: {checksum/certificate: {{ index $tls "tls.crt" | sha256sum | quote }}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ .Values.imagePullSecrets | default list | toJson }}
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | quote }}
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{key: nvidia.com/gpu, operator: Exists}]
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: cw-snapshot-webhook}}
      containers:
        - name: webhook
          {{- include "image" . | nindent 10 }}
          # The kubelet's port number, which the firewalls of private clusters leave open for the API server.
          args: [kubernetes-webhook, --port=10250, --save-seconds={{ include "save-seconds" . }}, --steering-dir=/steering, /certificate]
          ports: [{name: https, containerPort: 10250}]
          readinessProbe: {tcpSocket: {port: https}, periodSeconds: 2}
          # The API server calls a deleted pod until it has heard of the deletion.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources: {requests: {cpu: 50m, memory: 64Mi}}
          {{- include "confined" . | nindent 10 }}
          volumeMounts:
            - {name: certificate, mountPath: /certificate, readOnly: true}
            - {name: steering, mountPath: /steering, readOnly: true}
      volumes:
        - {name: certificate, secret: {secretName: webhook}}
        - {name: steering, configMap: {name: steering, optional: true}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: webhook, namespace: cw-snapshot}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app.kubernetes.io/name: cw-snapshot-webhook}}
{{- end }}

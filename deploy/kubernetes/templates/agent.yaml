{{- $labels := dict "app.kubernetes.io/name" "cw-snapshot" }}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "agent" "checksum/settings" (include "settings" . | sha256sum) }}
{{- /* By default the cluster autoscaler evicts a node's DaemonSet pods together with the jobs that they must save. */}}
{{- $_ := set $annotations "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false" }}
{{- /* A cloud gives a pod its account's role only when the pod is created. */}}
{{- with include "account-annotations" . }}
  {{- $_ := set $annotations "checksum/account" (sha256sum .) }}
{{- end }}
{{- /* `helm template` does not print NOTES.txt. */}}
{{- include "warnings" . | replace "\nWARNING" "\n# WARNING" }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, namespace: cw-snapshot}
spec:
  selector: {matchLabels: {{ toJson $labels }}}
  updateStrategy: {{ with .Values.updateStrategy }}{{ toJson . }}{{ else }}{{ include "all-at-once" . }}{{ end }}
  template:
    metadata:
      labels: {{ include "as-text" (list $labels .Values.podLabels) }}
      annotations: {{ include "as-text" (list $annotations .Values.podAnnotations) }}
    spec:
      serviceAccountName: agent
      hostPID: true
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- if .Values.runtimeClassName }}
      runtimeClassName: {{ quote .Values.runtimeClassName }}
      {{- else if and .Values.gpu (kindIs "invalid" .Values.runtimeClassName) }}
      # The agent requests no GPU, so the default runtime would give it no driver.
      runtimeClassName: nvidia
      {{- end }}
      {{- if .Values.selinux }}
      # What a privileged container has anyway.
      securityContext: {seLinuxOptions: {type: spc_t}}
      {{- end }}
      # A node that shuts down ends the pods of system-node-critical last, so the jobs can still be saved.
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | quote }}
      terminationGracePeriodSeconds: 120
      nodeSelector: {{ include "as-text" (list (dict "kubernetes.io/os" "linux") .Values.nodeSelector) }}
      # Taints that evict the jobs must not evict their agent.
      tolerations: {{ .Values.tolerations | default (list (dict "operator" "Exists")) | toJson }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- else }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}]
      {{- end }}
      initContainers:
        - name: join
          {{- include "image" . | nindent 10 }}
          args: [kubernetes-peers, --service=$(NAMESPACE)/agents, --store-namespace=$(NAMESPACE)-store,
                 --join=$(NODE), --authority-dir=/authority, /run/peers]
          env:
            {{- include "place-variables" . | nindent 12 }}
          {{- include "confined" . | nindent 10 }}
          volumeMounts:
            - {name: authority, mountPath: /authority, readOnly: true}
            - {name: peers, mountPath: /run/peers}
      containers:
        - name: agent
          {{- include "image" . | nindent 10 }}
          args:
            - agent
            - --standby-dir=/opt/cws
            - --node=$(NODE)
            - --listen=[::]:7431
            - --authority=/run/peers/ca.pem
            - --certificate=/run/peers/node.pem
            - --key=/run/peers/node.key
          env:
            {{- include "place-variables" . | nindent 12 }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports: [{name: agent, containerPort: 7431}]
          readinessProbe: {tcpSocket: {port: agent}}
          {{- include "engine" . | nindent 10 }}
        - name: policy
          {{- include "image" . | nindent 10 }}
          args: [policy, run, "--metrics=0.0.0.0:9465", /etc/cw-snapshot/policy.yaml]
          {{- with .Values.extraEnv }}
          env: {{ toJson . }}
          {{- end }}
          ports: [{name: metrics, containerPort: 9465}]
          {{- include "engine" . | nindent 10 }}
        - name: peers
          {{- include "image" . | nindent 10 }}
          args: [kubernetes-peers, --service=$(NAMESPACE)/agents, --store-namespace=$(NAMESPACE)-store, /run/peers]
          env:
            {{- include "place-variables" . | nindent 12 }}
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          {{- include "confined" . | nindent 10 }}
          volumeMounts: [{name: peers, mountPath: /run/peers}]
      volumes:
        {{- include "agent-volumes" . | nindent 8 }}

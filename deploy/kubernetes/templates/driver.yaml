{{- if .Values.protect }}
{{- $kubelet := .Values.kubeletFolder | default "/var/lib/kubelet" | clean }}
# Mounts cw-standby into wrapped pods, and tells them how to start. Such a pod can't start without it. So it runs on
# every node, and needs no agent, repository or secret.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: cw-snapshot
  labels:
    cw-snapshot/kept: "true"
    # Without it, OpenShift admits a wrapped pod only in a privileged namespace.
    security.openshift.io/csi-ephemeral-volume-profile: restricted
  annotations: {helm.sh/resource-policy: keep}
spec: {attachRequired: false, fsGroupPolicy: None, podInfoOnMount: true, volumeLifecycleModes: [Ephemeral]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: driver, namespace: cw-snapshot, {{ include "kept" . }}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: cw-snapshot-driver}}
  updateStrategy: {{ include "all-at-once" . }}
  # It has no probe. `kubectl rollout status` must not pass with an image in which it fails at once.
  minReadySeconds: 5
  template:
    metadata:
      labels: {app.kubernetes.io/name: cw-snapshot-driver}
      # An evicted pod asks its driver whether to save, so the cluster autoscaler must not evict both.
      annotations: {cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"}
    spec:
      serviceAccountName: driver
      # To see which container asks.
      hostPID: true
      enableServiceLinks: false
      imagePullSecrets: {{ .Values.imagePullSecrets | default list | toJson }}
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | quote }}
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: driver
          {{- include "image" . | nindent 10 }}
          args:
            - kubernetes-driver
            - --node=$(NODE)
            - --namespace=cw-snapshot
            - --standby-dir=/opt/cws
            - --read-only-dir=/opt/cws-read-only
            - {{ print "--kubelet-dir=" $kubelet | quote }}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: CW_SNAPSHOT_LOG_LEVEL, value: info}
          # On a busy node the request is its share of the CPU, and an evicted pod waits only 5 s for its answer.
          resources: {requests: {cpu: 100m, memory: 128Mi}}
          # Kubernetes lets only a privileged container mount for the node.
          securityContext: {privileged: true}
          volumeMounts:
            - {name: standby, mountPath: /opt/cws}
            - {name: standby, mountPath: /opt/cws-read-only, readOnly: true}
            - {name: state, mountPath: /var/lib/cw-snapshot}
            - {name: plugins, mountPath: {{ print $kubelet "/plugins_registry" | quote }}}
            - {name: pods, mountPath: {{ print $kubelet "/pods" | quote }}, mountPropagation: Bidirectional}
      volumes:
        - {name: standby, hostPath: {path: {{ quote .Values.hostFolder }}, type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: /var/lib/cw-snapshot, type: DirectoryOrCreate}}
        - {name: plugins, hostPath: {path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory}}
        - {name: pods, hostPath: {path: {{ print $kubelet "/pods" | quote }}, type: Directory}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: driver, namespace: cw-snapshot, {{ include "kept" . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cw-snapshot-driver, {{ include "kept" . }}}
rules:
  # Whether the chart is still installed.
  - {apiGroups: [""], resources: [namespaces], resourceNames: [cw-snapshot-runs], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cw-snapshot-driver, {{ include "kept" . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cw-snapshot-driver}
subjects: [{kind: ServiceAccount, name: driver, namespace: cw-snapshot}]
{{- end }}

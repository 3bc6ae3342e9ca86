apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, namespace: cw-snapshot}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: cw-snapshot}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: cw-snapshot}
      annotations: {kubectl.kubernetes.io/default-container: agent}
    spec:
      serviceAccountName: agent
      hostPID: true
      enableServiceLinks: false
      # A node that shuts down ends such pods last, so the jobs can still be saved.
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 120
      nodeSelector: {kubernetes.io/os: linux}
      # Taints that evict the jobs must not evict their agent.
      tolerations: [{operator: Exists}]
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}]
      initContainers:
        - name: join
          image: localhost/cw-snapshot
          args: [kubernetes-peers, --service=$(NAMESPACE)/agents, --store-namespace=$(NAMESPACE)-store,
                 --join=$(NODE), --authority-dir=/authority, /run/peers]
          env: &place
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: authority, mountPath: /authority, readOnly: true}
            - {name: peers, mountPath: /run/peers}
      containers:
        - name: agent
          image: localhost/cw-snapshot
          args:
            - agent
            - --standby-dir=/opt/cws
            - --node=$(NODE)
            - --listen=[::]:7431
            - --authority=/run/peers/ca.pem
            - --certificate=/run/peers/node.pem
            - --key=/run/peers/node.key
          env: *place
          envFrom: &settings
            - configMapRef: {name: settings}
            - secretRef: {name: store, optional: true}
          ports: [{name: agent, containerPort: 7431}]
          readinessProbe: {tcpSocket: {port: agent}}
          # No limits: a throttled or killed take keeps its job paused.
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          securityContext: {privileged: true}
          volumeMounts: &node
            - {name: standby, mountPath: /opt/cws}
            - {name: state, mountPath: /var/lib/cw-snapshot}
            - {name: run, mountPath: /run/cw-snapshot}
            - {name: routes, mountPath: /run/cw-snapshot-routes}
            - {name: shm, mountPath: /dev/shm}
            - {name: cgroups, mountPath: /sys/fs/cgroup}
            - {name: kernel, mountPath: /sys/kernel, readOnly: true}
            - {name: peers, mountPath: /run/peers, readOnly: true}
            - {name: policy, mountPath: /etc/cw-snapshot, readOnly: true}
            - {name: repository-key, mountPath: /etc/cw-snapshot-key, readOnly: true}
        - name: policy
          image: localhost/cw-snapshot
          args: [policy, run, "--metrics=0.0.0.0:9465", /etc/cw-snapshot/policy.yaml]
          envFrom: *settings
          ports: [{name: metrics, containerPort: 9465}]
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          securityContext: {privileged: true}
          volumeMounts: *node
        - name: peers
          image: localhost/cw-snapshot
          args: [kubernetes-peers, --service=$(NAMESPACE)/agents, --store-namespace=$(NAMESPACE)-store, /run/peers]
          env: *place
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          securityContext: *confined
          volumeMounts: [{name: peers, mountPath: /run/peers}]
      volumes:
        # ../host-folder puts it elsewhere on the node.
        - {name: standby, hostPath: {path: /opt/cws, type: DirectoryOrCreate}}
        # On the node, so that the next pod knows the jobs and repairs what a killed take left.
        - {name: state, hostPath: {path: /var/lib/cw-snapshot, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/cw-snapshot, type: DirectoryOrCreate}}
        - {name: routes, hostPath: {path: /run/cw-snapshot-routes, type: DirectoryOrCreate}}
        - {name: shm, hostPath: {path: /dev/shm, type: Directory}}
        - {name: cgroups, hostPath: {path: /sys/fs/cgroup, type: Directory}}
        # For the securityfs below it, by which criu finds AppArmor. Not every node has that folder itself.
        - {name: kernel, hostPath: {path: /sys/kernel, type: Directory}}
        - {name: peers, emptyDir: {medium: Memory}}
        - {name: policy, configMap: {name: policy}}
        # A policy runner creates it together with a new repository.
        - {name: repository-key, secret: {secretName: repository-key, optional: true, defaultMode: 256}}
        - {name: authority, secret: {secretName: authority, defaultMode: 256}}  # 0400

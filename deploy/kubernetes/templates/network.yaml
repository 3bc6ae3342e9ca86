# Its endpoints become the cluster file.
apiVersion: v1
kind: Service
metadata: {name: agents, namespace: cw-snapshot}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: cw-snapshot}
  ports: [{name: agent, port: 7431}]
---
# Metrics name every tenant's jobs and need no login. The value `metricsFrom` admits your Prometheus to port 9465.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: agents, namespace: cw-snapshot}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: cw-snapshot}}
  ingress: [{from: [{podSelector: {}}]}]

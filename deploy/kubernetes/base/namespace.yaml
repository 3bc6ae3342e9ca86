# Whoever can create pods or read Secrets here is root on every node with an agent.
apiVersion: v1
kind: Namespace
metadata:
  name: cw-snapshot
  labels: {pod-security.kubernetes.io/enforce: privileged}

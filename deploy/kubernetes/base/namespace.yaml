# Whoever can create pods or read Secrets here is root on every node with an agent.
apiVersion: v1
kind: Namespace
metadata:
  name: cw-snapshot
  labels: {pod-security.kubernetes.io/enforce: privileged}
  # It may have the repository's key, which `helm uninstall` must not delete.
  annotations: {helm.sh/resource-policy: keep}

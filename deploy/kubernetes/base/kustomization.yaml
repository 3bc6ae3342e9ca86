# The agents. docs/reference/kubernetes.md shows the overlay that names your image and repository.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [namespace.yaml, quota.yaml, rbac.yaml, store.yaml, agent.yaml, network.yaml, read-only-claim.yaml]
configMapGenerator:
  # CW_SNAPSHOT_* of docs/reference/settings.md. A change replaces the agents' pods.
  - name: settings
    namespace: cw-snapshot
    literals: [CW_SNAPSHOT_CLUSTER=/run/peers/cluster.json, CW_SNAPSHOT_GENERATED_KEY_FILE=/etc/cw-snapshot-key/key]
  # The runners reload it, so it keeps its name.
  - name: policy
    namespace: cw-snapshot
    files: [policy.yaml]
    options: {disableNameSuffixHash: true}

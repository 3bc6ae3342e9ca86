# For jobs on GPUs: the agents get the driver's libraries and every GPU, and the policy takes such jobs. List it
# under `components`, without least-privilege: only a privileged agent may open GPUs that other pods were given.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  # NVIDIA's runtime reads these. Only the containers `agent` and `policy` get the settings.
  - name: settings
    namespace: cw-snapshot
    behavior: merge
    literals: [NVIDIA_VISIBLE_DEVICES=all, "NVIDIA_DRIVER_CAPABILITIES=compute,utility"]
  # In place of any other policy: edit this folder's.
  - name: policy
    namespace: cw-snapshot
    behavior: replace
    files: [policy.yaml]
    options: {disableNameSuffixHash: true}
patches:
  # The agent requests no GPU, so the default runtime would give it no driver.
  - target: {kind: DaemonSet, name: agent}
    patch: |
      - {op: add, path: /spec/template/spec/runtimeClassName, value: nvidia}

# The rights to migrate pods, and to report as Events what happened to them: docs/reference/kubernetes.md. List it
# under `components`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [rbac.yaml]

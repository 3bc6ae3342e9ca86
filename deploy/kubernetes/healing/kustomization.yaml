# The rights to migrate pods, and to report as Events what happened to them: docs/guides/kubernetes.md. List it
# under `components`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [rbac.yaml]

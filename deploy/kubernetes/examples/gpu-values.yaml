# Helm values: agents on the nodes of NVIDIA's GPU Operator, from a private registry.
# docs/guides/kubernetes-cluster.md has the commands.
image: registry.example.com/cw-snapshot:0.4.0
imagePullSecrets: [{name: registry}]
gpu: true
healing: true
# Nodes without GPUs lack NVIDIA's runtime, and the agent would not start there.
nodeSelector: {nvidia.com/gpu.present: "true"}
settings:
  CW_SNAPSHOT_REPOSITORY: s3://bucket/prefix?region=us-east-1
# On EKS, a role for the bucket (IRSA). Elsewhere, delete this, and put keys into the Secret `store`.
serviceAccount:
  annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/cw-snapshot"}

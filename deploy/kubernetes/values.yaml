# examples/gpu-values.yaml is a whole installation for GPUs from a private registry.

# REGISTRY/cw-snapshot:VERSION
image: localhost/cw-snapshot
# CW_SNAPSHOT_* of docs/reference/settings.md, such as CW_SNAPSHOT_REPOSITORY. A change replaces the agents' pods.
settings: {}
# The text of the policy file (--set-file policy=FILE). Default: base/policy.yaml, or with `gpu`, gpu/policy.yaml.
policy: ""
# The labels of the training nodes.
nodeSelector: {}
# No pod takes a node's silence for its death, as if each had `cw-standby --require-proof`.
requireDeathProof: false

# The kustomize components of these names.
# The driver's libraries, all GPUs, and `gpu: true` in the default policy. Your own policy needs that line too.
gpu: false
# The rights to migrate pods and to write Events.
healing: false
leastPrivilege: false
selinux: false
hostFolder: /opt/cws

# The rest is passed on in Kubernetes' own syntax. An empty value keeps what base/agent.yaml has.

# Default: none, or with `gpu`, nvidia. "" is none with `gpu` too, as on GKE.
runtimeClassName: null
# Secrets in the namespace cw-snapshot: [{name: registry}]
imagePullSecrets: []
imagePullPolicy: ""
serviceAccount:
  # Such as a cloud role for the repository. A change replaces the agents' pods.
  annotations: {}
podAnnotations: {}
podLabels: {}
# Replaces "every taint". An agent that a taint evicts can't save the jobs of its node.
tolerations: []
# Replaces "not on the control plane".
affinity: {}
# Replaces system-node-critical, with which the agent outlasts the jobs when a node shuts down.
priorityClassName: ""
# Of the DaemonSet. By default, Kubernetes replaces one agent at a time.
updateStrategy: {}

# For the containers `agent` and `policy`, which take and restore.
# Replaces their requests. Set no limits: a throttled or killed take keeps its job paused.
resources: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# REGISTRY/cw-snapshot:VERSION
image: localhost/cw-snapshot
# CW_SNAPSHOT_* of docs/reference/settings.md, such as CW_SNAPSHOT_REPOSITORY. A change replaces the agents' pods.
settings: {}
# The text of the policy file (--set-file policy=FILE). Default: base/policy.yaml.
policy: ""
# The labels of the training nodes.
nodeSelector: {}

# The kustomize components of these names.
# The rights to migrate pods and to write Events.
healing: false
leastPrivilege: false
selinux: false
hostFolder: /opt/cws

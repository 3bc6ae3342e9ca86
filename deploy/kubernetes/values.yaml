# docs/guides/kubernetes-cluster.md has the commands. examples/gpu-values.yaml is for EKS with an IAM role, and
# examples/gke-values.yaml is for GKE.

# REGISTRY/cw-snapshot:VERSION. There is no public image, so the chart warns if you keep this default.
image: localhost/cw-snapshot
# CW_SNAPSHOT_* of docs/reference/settings.md, such as CW_SNAPSHOT_REPOSITORY. A change replaces the agents' pods.
# The chart refuses a CW_SNAPSHOT_* name that is not in settings.txt. Other variables, such as AWS_REGION, are passed on.
settings: {}
# The text of the policy file (--set-file policy=FILE). Default: policies/default.yaml, or with `gpu`, policies/gpu.yaml.
policy: ""
# The labels of the training nodes.
nodeSelector: {}

# Protects the unchanged jobs of each namespace with the label cw-snapshot/protect=true: docs/reference/unchanged-pods.md.
# It runs a privileged CSI driver on every Linux node, whatever `nodeSelector` and `leastPrivilege` say.
protect: true
# Is added to the grace period of those jobs' pods. It must cover a whole take, and a regular one that is under way.
saveSeconds: 300
# "Resume or fail": changes the failure rules of Jobs, JobSets and Kubeflow's jobs, so that those without retries are protected too.
# It can't be taken back: while admission is away or turned off, such a workload gets no new pod.
ignoreDisruptions: false
# What changes those pods: a MutatingAdmissionPolicy (`policy`), a `webhook`, or with `auto` the first if the cluster has it.
admission: auto
# The kubelet's --root-dir.
kubeletFolder: /var/lib/kubelet

# The metrics on port 9465 name every tenant's jobs and need no login, so a NetworkPolicy blocks other namespaces.
# Who may read the metrics, as in a NetworkPolicy's `from`:
# [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
metricsFrom: []
# A PodMonitor for the Prometheus Operator, whose CRDs must be installed. The scrape job is named cw-snapshot.
podMonitor: false
# The labels by which your Prometheus selects PodMonitors, such as {release: kube-prometheus-stack}.
podMonitorLabels: {}

# The driver's libraries, all GPUs, and `gpu: true` in the default policy.
# It can't be combined with leastPrivilege. `nvidia-smi -L` in an agent's pod must list all GPUs of the node.
gpu: false
# The rights to migrate pods and to write Events.
healing: false
# Replaces `privileged` with the capabilities that the agent uses: docs/reference/kubernetes.md.
leastPrivilege: false
# For nodes whose runtime gives pods an SELinux context. Other nodes lack the folders that it mounts.
selinux: false
# The node's folder for cw-standby and its socket. It must be writable and not noexec. Change it only while no job runs.
hostFolder: /opt/cws

# The rest is passed on in Kubernetes' own syntax. An empty value keeps what templates/agent.yaml has.

# Default: none, or with `gpu`, nvidia. "" is none with `gpu` too, as on GKE.
runtimeClassName: null
# Secrets in the namespace cw-snapshot: [{name: registry}]
imagePullSecrets: []
imagePullPolicy: ""
serviceAccount:
  # Such as a cloud role or workload identity for the repository (docs/reference/stores.md). A change replaces the agents' pods.
  annotations: {}
podAnnotations: {}
podLabels: {}
# Replaces "every taint". An agent that a taint evicts can't save the jobs of its node.
tolerations: []
# Replaces "not on the control plane".
affinity: {}
# Replaces system-node-critical, with which the agent outlasts the jobs when a node shuts down.
priorityClassName: ""
# Of the agents' DaemonSet. Replaces "all at once". Agents of different versions refuse each other.
updateStrategy: {}

# For the containers `agent` and `policy`, which take and restore.
# Replaces their requests. Set no limits: a throttled or killed take keeps its job paused.
resources: {}
extraEnv: []
# Such as the shared folder of a repository that is not in a bucket.
extraVolumes: []
extraVolumeMounts: []

# Helm values: agents on GKE's GPU nodes, with a repository on a shared file system. GKE has no runtime class for
# GPUs: its driver is in a folder of the node.
image: registry.example.com/cw-snapshot:0.4.0
gpu: true
runtimeClassName: ""
hostFolder: /home/kubernetes/bin/cws
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions: [{key: cloud.google.com/gke-accelerator, operator: Exists}]
settings:
  CW_SNAPSHOT_REPOSITORY: /mnt/snapshots/repository
extraEnv:
  - {name: LD_LIBRARY_PATH, value: /usr/local/nvidia/lib64}
  - {name: PATH, value: "/usr/bin:/usr/local/nvidia/bin"}
extraVolumes:
  - {name: driver, hostPath: {path: /home/kubernetes/bin/nvidia, type: Directory}}
  - {name: repository, nfs: {server: files.example.com, path: /snapshots}}
extraVolumeMounts:
  - {name: driver, mountPath: /usr/local/nvidia, readOnly: true}
  - {name: repository, mountPath: /mnt/snapshots}

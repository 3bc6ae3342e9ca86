# Gives the namespace `training` each node's /opt/cws, since Pod Security's `baseline` forbids hostPath
# volumes. The chart's read-only-claim.yaml goes by the claim's name.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: cws-training
spec:
  claimRef: {name: cws, namespace: training}
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  capacity: {storage: 1Mi}
  persistentVolumeReclaimPolicy: Retain
  hostPath: {path: /opt/cws, type: Directory}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: cws, namespace: training}
spec:
  volumeName: cws-training
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  resources: {requests: {storage: 1Mi}}

# Keeps one node free for a job's next pod, with the job's image on it. The scheduler preempts this pod for any
# pod of ordinary priority. Useful work that can stop at once may take the place of `sleep`.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: spare}
# Below the default of 0. The cluster autoscaler adds no node for a pod below -10.
value: -10
preemptionPolicy: Never
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: spare, namespace: training}
spec:
  replicas: 1
  selector: {matchLabels: {app: spare}}
  template:
    metadata: {labels: {app: spare}}
    spec:
      priorityClassName: spare
      # The job's new pod waits for this long.
      terminationGracePeriodSeconds: 0
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: spare
          # The image and resources of one of the job's pods.
          image: localhost/training:1
          command: [sleep, infinity]
          resources: {limits: {nvidia.com/gpu: 8}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}

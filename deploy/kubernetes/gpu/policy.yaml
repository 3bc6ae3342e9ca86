version: 1
prune: false  # every node has a runner; run `cw-snapshot repo prune` from one place
policies:
  - name: pods
    selector: {scheduler: kubernetes}
    schedule: {every: 30m, start_after: 10m, jitter: 5m}
    max_pause: 5m  # a pod that uses more than half of its memory limit is stored partly in the pause
    gpu: true  # a take pauses such a job for tens of seconds: docs/guides/gpu.md
    triggers: [on_drain]
    retention: {keep_last: 3}

version: 1
policies:
  # The jobs of labelled namespaces, with the schedule and retention of deploy/slurm-policy.yaml.
  - name: unchanged
    selector: {scheduler: kubernetes, labels: {kubernetes.run: "*"}}
    schedule: {optimal: {mtbf_per_node: 10000h, max: 1h}, start_after: 5m}
    max_pause: 5m
    gpu: true  # it turns off NCCL's NVLS and SHARP
    retention: {keep_last: 2}
  # Those that start cw-standby themselves.
  - name: pods
    selector: {scheduler: kubernetes}
    schedule: {every: 30m, start_after: 10m, jitter: 5m}
    max_pause: 5m  # a pod that uses more than half of its memory limit is stored partly in the pause
    gpu: true  # a take pauses such a job for tens of seconds: docs/guides/gpu.md
    triggers: [on_drain]
    retention: {keep_last: 3}

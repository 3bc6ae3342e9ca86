version: 1
prune: false  # every node has a runner; run `cw-snapshot repo prune` from one place
policies:
  - name: pods
    selector: {scheduler: kubernetes}
    schedule: {every: 30m, start_after: 10m, jitter: 5m}
    triggers: [on_drain]
    retention: {keep_last: 3}

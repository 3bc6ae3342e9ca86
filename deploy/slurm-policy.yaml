# Protects every Slurm job that can be protected. docs/reference/policy-file.md explains each field.
version: 1
# What all takes together may upload each second. `cw-snapshot cluster status` says if the jobs need more.
bandwidth: 10G
# Set this below the size of the bucket: docs/pilot/storage.md.
# storage_budget: 500T
# A job that has succeeded will not be resumed. After other ends, its snapshots stay for seven days.
keep_completed_for: 1h
policies:
  - name: slurm
    # To choose, add for example `partition: [train, "long*"]`, `account: vision` or `user: ada`.
    selector: {scheduler: slurm}
    # `observe` touches no job, and `cw-snapshot cluster status` says what `protect` would do.
    unchanged_jobs: protect
    # Jobs on GPUs need `gpu: true`. It turns off NCCL's NVLS and SHARP: docs/reference/gpu.md.
    gpu: false
    schedule: {optimal: {mtbf_per_node: 10000h, max: 1h}, start_after: 5m}
    # Pinned memory is copied in the pause, and so is part of a job that fills its memory limit.
    max_pause: 5m
    triggers: [before_time_limit]
    retention: {keep_last: 2}

"""Policies: automatic takes, retention, verification and drills, and automatic recovery and migration.

Start with `runner`, the main loop. `config` reads the policy file, `schedule` computes when a job is due,
`jobs` finds the running jobs, `planner` plans their `tasks`, and `healing` recovers or migrates a job.
`budgets` bounds a fleet's bandwidth and storage. `election` chooses the leader among a cluster's runners,
and `goodput` estimates what a policy saves.
See docs/internals/policy.md.
"""

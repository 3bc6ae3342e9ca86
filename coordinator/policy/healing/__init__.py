"""Healing: a policy's automatic recovery after a node loss, and its migration away from unhealthy nodes.

`healer` gives each job a `supervisor`, and runs two loops that act within the limits in `decisions`:

- `recovery` follows the job's `liveness`. After a loss, `recovery_tries` runs `recover`.
- `migration` looks for `health_issues` and `network_signs`, and runs `migrate`.

Both ask the nodes through `health_checker`, and choose new nodes with `targets`.
"""

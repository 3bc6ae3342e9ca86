"""Jobs in containers under `cw-standby --stay`, in the simulated cluster: docs/internals/simulation.md."""

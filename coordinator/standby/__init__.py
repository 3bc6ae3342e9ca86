"""The agent's side of cw-standby: starting, restoring and saving jobs in containers."""

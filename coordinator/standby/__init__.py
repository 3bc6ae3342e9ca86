"""The agent's side of cw-standby, the entry point of a container: it starts, restores and takes the job
there.

Start with `attendant`, the process that serves one request. `on_begin`, `on_notice` and `on_ended` handle the
three requests. See docs/internals/standby.md.
"""

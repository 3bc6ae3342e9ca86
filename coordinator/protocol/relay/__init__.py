"""Agents that call groups of other agents for a coordinator, so that it need not call thousands itself.

`groups` and `link` run in the coordinator, and `forwarder` in an agent. See docs/internals/agents.md#relays.
"""

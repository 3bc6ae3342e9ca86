"""TCP connections that criu leaves out or can't keep (docs/internals/tcp.md)."""

"""Jobs in containers: checking a container's mounts, namespaces and rights, and fitting a job into a new one.

mount_checks.py has every check of mounts and volumes, preflight_checks.py the other refusals. runtimes/ finds
containers, and restore/target.py enters them. See docs/internals/containers.md.
"""

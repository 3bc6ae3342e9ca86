"""What an error tells the code that handles it: when to retry, and what is at fault."""

from __future__ import annotations

from cw_snapshot._system.str_enum import StrEnum


class Retry(StrEnum):
    """When the command that has failed is worth repeating."""

    AFTER_FIX = "after-fix"
    """Only after somebody has removed the cause."""
    AT_ONCE = "at-once"
    """The cause is what the job or another program did at one instant, and the job is unharmed."""
    LATER = "later"
    """Something is under way, missing or away, and that may pass by itself."""


class Blame(StrEnum):
    """What is at fault. After a failed restore, this decides whether an older snapshot is tried."""

    UNKNOWN = "unknown"
    SNAPSHOT = "snapshot"
    """The stored data is damaged."""
    PERHAPS_SNAPSHOT = "perhaps-snapshot"
    """The snapshot, or else the node or the store. Only an older snapshot that works tells which."""
    FILES = "files"
    """The job's files differ from those that the snapshot needs."""
    JOB = "job"
    """What the job does, or that it may still run."""
    NODE = "node"
    """A machine, a container, or the software on it."""
    OTHER_NODE = "other-node"
    """The error only follows from that of another node in the same operation."""
    STORE = "store"
    """The repository as a whole, or the cluster's store."""
    CALLER = "caller"
    """The command's options, its key or its user's rights."""

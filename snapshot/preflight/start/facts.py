"""The input of the checks at a job's start."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cw_snapshot.snapshot.runtimes.container import Container


@dataclass(frozen=True, slots=True)
class StartFacts:
    """What is known of a tree that this node is about to start or restore."""

    environment: Mapping[str, str]
    """The tree's environment variables, including those that `--gpu` adds. The job's user chooses every
    value, so none can be trusted.
    """
    gpu: bool
    """Whether the job is, or was, started with `--gpu`."""
    restored: bool = False
    container: Container | None = None
    """The container that the tree runs in, if we are outside of it."""
    placeholder: int = 0
    """If the tree starts in a container: the pid of the process that waits there for it, such as cw-standby.
    The tree gets that process's credentials and descriptors.
    """
    trusted: bool = False
    """Whether the container's owner is trusted like root on this node, so that the check of the container's
    privileges is skipped.
    """
    ordinary_user: bool = False
    """Whether the start was requested by a user other than root. We run as root, so we must then not open
    paths that the job's environment variables name.
    """

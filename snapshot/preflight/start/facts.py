"""The input of the checks at a job's start."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cw_snapshot.snapshot.runtimes.container import Container


@dataclass(frozen=True, slots=True)
class StartFacts:
    """What is known of a tree that this node is about to start or restore."""

    environment: Mapping[str, str]
    """The tree's environment, with what `--gpu` adds. Its user chooses every value."""
    gpu: bool
    """Whether the job is, or was, started with `--gpu`."""
    restored: bool = False
    container: Container | None = None
    """The container that the tree runs in, if we are outside of it."""
    placeholder: int = 0
    """In a container, the pid of the process whose rights and descriptors the tree gets."""
    trusted: bool = False
    """The container's owner may become root on this node."""
    ordinary_user: bool = False
    """Whether we act for a user other than root. We must then not open paths that `environment` names."""

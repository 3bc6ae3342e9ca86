"""The recorded reason why an unchanged job of Slurm or Kubernetes is not protected."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class UnprotectedReason:
    code: str
    """A key of `policy/fleet/reasons.py`."""
    evidence: str = ""

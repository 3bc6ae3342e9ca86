"""Lets `replay.py` work with hooks of release a357bd17, which lack `has_older_hooks` and `determinism`.

The rank's own hook may be such a one, since a rank imports `replay.py` only at its first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .hook import RankHook
    from .proof import DeterminismEvidence


def determinism_of(hook: RankHook) -> DeterminismEvidence | None:
    """Return the rank's evidence on whether the job is deterministic (`proof.py`).

    Return None if some rank has an older hook. The replay must then match exactly, whatever the job.
    """
    return None if getattr(hook.gate, "has_older_hooks", True) else hook.log.determinism

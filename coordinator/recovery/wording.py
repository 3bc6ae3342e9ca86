"""How `recover`, the policy's log and the status page word a recovery. It imports nothing, since `status`
uses it.
"""

from __future__ import annotations

LOSS_CAUSES = {
    "silent": "does not answer",
    "broken": "was declared broken",
    "vanished": "answers, but its part of the job is gone without an exit status, as after a reboot",
    "unfinished": "is healthy, but an earlier restore or migration of the job did not finish there",
}
"""Why a node's tree does not run, by the codes in a recovery's `causes`. Each follows the node's name."""


def redone_text(seconds: float, steps: int | None) -> str:
    """Return the work that a recovery does again, such as "95 s (172 steps)".

    The two figures have different sources. A zero beside another figure only shows that its source is too
    coarse, so it is left out.
    """
    time = f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    if not steps:
        return time
    count = "1 step" if steps == 1 else f"{steps} steps"
    return f"{time} ({count})" if round(seconds, 1) else count

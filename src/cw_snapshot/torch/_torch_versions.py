"""The versions of torch and of the trainers that this library is tested with.

A newer torch is accepted: each save checks what it needs of DCP's internals, and is refused without them.
"""

from __future__ import annotations

import logging
import re
import sys
from functools import cache

import torch

OLDEST = "2.6"
NEWEST = "2.14"
TESTED_RANGES = {
    "accelerate": ("1.3", "1.16"),
    "lightning": ("2.3", "2.6"),
    "torchtitan": ("0.4", "0.4"),
    "transformers": ("5.3", "5.27"),
}
"""The oldest and the newest release with which tests/tensors/test_other_trainers.py kills and resumes."""

_log = logging.getLogger("cw_snapshot")


def refuse_old_torch() -> None:
    if _release(torch.__version__) < _release(OLDEST):
        raise ImportError(
            f"cw_snapshot.torch needs torch {OLDEST} or later, and this Python has {torch.__version__}. "
            "Fix: upgrade torch. `cw-snapshot weights follow` needs no torch.",
            name="torch",
        )


@cache
def warn_if_untested(library: str) -> None:
    """Warn, once, if this imported library is outside its tested range.

    An adapter rests on the library's internals, and does not notice if they behave otherwise.
    """
    oldest, newest = TESTED_RANGES[library]
    version = getattr(sys.modules[library], "__version__", "of an unknown version")
    if not _release(oldest) <= _release(version) <= _release(newest):
        _log.warning(
            "Checkpoints in a repository are tested with %s %s, and this is %s %s. Fix: install a tested "
            "version, or check once that a killed run resumes with the losses of an undisturbed run.",
            library,
            oldest if oldest == newest else f"{oldest} to {newest}",
            library,
            version,
        )


def _release(version: str) -> tuple[int, ...]:
    """Return the first two numbers. A build from source, such as 2.6.0a0, counts as its release."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))

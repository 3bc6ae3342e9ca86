"""The versions of torch that this library is tested with.

A newer torch is accepted: each save checks what it needs of DCP's internals, and is refused without them.
"""

from __future__ import annotations

import torch

OLDEST = "2.6"
NEWEST = "2.14"


def refuse_old_torch() -> None:
    # A build from source, such as 2.6.0a0, counts as its release.
    found = tuple(int(part) for part in str(torch.__version__).split(".")[:2])
    if found < tuple(map(int, OLDEST.split("."))):
        raise ImportError(
            f"cw_snapshot.torch needs torch {OLDEST} or later, and this Python has {torch.__version__}. "
            "Fix: upgrade torch. `cw-snapshot weights follow` needs no torch.",
            name="torch",
        )

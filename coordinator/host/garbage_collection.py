"""Makes Python's garbage collector run less often in a process that calls many nodes."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_OBJECTS_PER_NODE = 100


@contextmanager
def rare_collections(nodes: int) -> Iterator[None]:
    """Collect garbage less often the larger the job is. Its nodes' messages stay to the end, and each
    collection would walk them in vain.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(max(thresholds[0], _OBJECTS_PER_NODE * nodes))
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)

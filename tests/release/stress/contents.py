"""What the random test stores. It depends only on an entry's label, so that any reader can check it."""

import numpy as np

BLOCK, BLOCKS = 16 << 10, 12
SIZE = BLOCK * BLOCKS
_PERIODS = (0, 0, 40, 10, 3, 1)
"""After how many steps each block changes; 0 for never."""


def content(part, step):
    """All names have the same content at a step, so writers that may share chunks do."""
    blocks = []
    for number in range(BLOCKS):
        period = _PERIODS[number % len(_PERIODS)]
        seed = [part, number, step // period if period else 0]
        blocks.append(np.random.default_rng(seed).integers(0, 64, BLOCK, np.uint8))
    return np.concatenate(blocks)


def weights(version):
    data = content(0, 0)
    data[np.random.default_rng(version).integers(0, SIZE, 20)] += 1
    return data

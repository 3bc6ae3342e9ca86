"""Patches give the same bits back, are small, and are refused if they are none."""

import numpy as np
import pytest

from cw_snapshot.tensors import patches
from cw_snapshot.tensors.patches import PatchEncoder, apply_patch

ENCODER = PatchEncoder()


@pytest.mark.parametrize("width", [1, 2, 4, 8, 16])
@pytest.mark.parametrize("share", [0, 0.00001, 0.02, 1])
def test_a_patch_turns_the_old_bits_into_the_new(width, share, monkeypatch):
    monkeypatch.setattr(patches, "BLOCK_WORDS", 1 << 17)
    random = np.random.default_rng(width)
    for words in (0, 1, 63, 64, 65, 300_001):
        old = random.integers(0, 256, words * width + 1, np.uint8)[1:]  # not aligned
        new, base = old.copy(), old.copy()
        changed = random.random(len(new)) < share
        new[changed] = random.integers(0, 256, changed.sum(), np.uint8)
        apply_patch(old, ENCODER.advance(base, new, width), width)
        assert np.array_equal(old, new) and np.array_equal(base, new)


def test_moves_to_a_neighbouring_value_take_about_a_byte_each():
    random = np.random.default_rng(0)
    old = random.integers(0, 1 << 16, 1 << 20, np.uint16)
    steps = random.choice(np.array([0, 1, 0xFFFF], np.uint16), len(old), p=[0.98, 0.01, 0.01])
    patch = ENCODER.advance(old.view(np.uint8).copy(), (old + steps).view(np.uint8), 2)
    assert len(patch) < 1.1 * np.count_nonzero(steps)


def test_a_damaged_patch_never_writes_outside_its_tensor():
    random = np.random.default_rng(1)
    new = (random.random(4000) < 0.1).astype(np.uint8)
    patch, refused = ENCODER.advance(np.zeros(4000, np.uint8), new, 2), 0
    for _ in range(3000):
        damaged, room = (
            patch[: random.choice([len(patch), random.integers(1, len(patch))])].copy(),
            np.zeros(1 << 16, np.uint8),
        )
        damaged[random.integers(len(damaged))] = random.integers(256)
        try:
            apply_patch(room[:4000], damaged, 2)
        except ValueError:
            refused += 1
        assert not room[4000:].any()
    assert 1500 < refused < 3000

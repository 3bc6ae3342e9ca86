"""training_state.py MIB: holds a training's tensors and a shadow of them, until its input ends.

It prints the shadow's pid, and the tensors' address. Each layer has weights in bfloat16, and in float32 their
master copy and Adam's two moments.
"""

import mmap
import os
import sys

import numpy as np

PARAMETERS = 1 << 20

memory = mmap.mmap(-1, int(sys.argv[1]) << 20, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
words = np.frombuffer(memory, np.uint32)
weights, mean, gradient = np.random.default_rng(0).standard_normal((3, PARAMETERS), np.float32) / 50
halves = (weights.view(np.uint32) >> 16).astype(np.uint16)
layer = np.concatenate([tensor.view(np.uint32) for tensor in (halves, weights, mean / 100, gradient**2)])
# The layers differ in their fractions, so no chunk occurs twice. A word's lowest 7 bits are a fraction's in
# both types, and so are the 7 from bit 16.
for number, start in enumerate(range(0, len(words), len(layer))):
    part = words[start : start + len(layer)]
    np.bitwise_xor(layer[: len(part)], np.uint32(number % 128 | number // 128 << 16), out=part)

shadow = os.fork()
if shadow:
    print(shadow, words.ctypes.data, flush=True)
sys.stdin.read()
if shadow:
    os.wait()

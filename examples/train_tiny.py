"""A tiny data-parallel training that needs only Python: the job of README and the tutorial.

It fits a linear model by gradient descent. The ranks average their gradients over TCP, and rank 0 prints
the loss of each step. It knows nothing of snapshots and is deterministic, so a restored job must print the
same loss for a step as an undisturbed one.

    python3 train_tiny.py [--steps 3600]

Several ranks need RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT, which `run --nproc-per-node` sets.
"""

from __future__ import annotations

import argparse
import os
import random
import socket
import time
from array import array

RANK = int(os.environ.get("RANK", "0"))
WORLD_SIZE = int(os.environ.get("WORLD_SIZE", "1"))
FEATURES = 16
BATCH = 32
LEARNING_RATE = 0.01
STEP_SECONDS = 0.5
DATA_BYTES = 32 << 20


def connect() -> list[socket.socket]:
    """Return rank 0's connections to all other ranks, in rank order, or another rank's to rank 0."""
    if WORLD_SIZE == 1:
        return []
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if RANK == 0:
        with socket.create_server(("", port)) as server:
            peers = [server.accept()[0] for _ in range(WORLD_SIZE - 1)]
        return sorted(peers, key=lambda peer: receive(peer, 4))
    while True:
        try:
            peer = socket.create_connection((host, port))
        except ConnectionRefusedError:  # rank 0 does not listen yet
            time.sleep(0.1)
        else:
            peer.sendall(RANK.to_bytes(4))
            return [peer]


def receive(peer: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes."""
    data = b""
    while len(data) < size:
        if not (more := peer.recv(size - len(data))):
            raise SystemExit(f"rank {RANK}: another rank has exited")
        data += more
    return data


def average(peers: list[socket.socket], values: list[float]) -> list[float]:
    """Return the mean of `values` over all ranks."""
    own = array("d", values).tobytes()
    if RANK:
        peers[0].sendall(own)
        return array("d", receive(peers[0], len(own))).tolist()
    others = [array("d", receive(peer, len(own))) for peer in peers]
    means = [sum(column) / WORLD_SIZE for column in zip(values, *others, strict=True)]
    for peer in peers:
        peer.sendall(array("d", means).tobytes())
    return means


def main() -> None:
    parser = argparse.ArgumentParser(description="A tiny training that needs only Python.")
    parser.add_argument("--steps", type=int, default=3600)
    steps = parser.parse_args().steps
    peers = connect()
    rng = random.Random(RANK)  # noqa: S311 (training data, no secret)
    data = rng.randbytes(DATA_BYTES)
    weights = [0.0] * FEATURES
    for step in range(1, steps + 1):
        loss, gradient = 0.0, [0.0] * FEATURES
        for _ in range(BATCH):
            start = rng.randrange(DATA_BYTES - FEATURES)
            sample = [byte / 128 - 1 for byte in data[start : start + FEATURES]]
            error = sum((weight - 1) * x for weight, x in zip(weights, sample, strict=True))
            loss += error * error / BATCH
            gradient = [g + 2 * error * x / BATCH for g, x in zip(gradient, sample, strict=True)]
        loss, *gradient = average(peers, [loss, *gradient])
        weights = [weight - LEARNING_RATE * g for weight, g in zip(weights, gradient, strict=True)]
        if RANK == 0:
            print(f"step {step} loss {loss:.6g}", flush=True)
        time.sleep(STEP_SECONDS)


if __name__ == "__main__":
    main()

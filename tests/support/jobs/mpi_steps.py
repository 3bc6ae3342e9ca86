"""Four ranks of MPI, which exchange in pairs, and only near their end all with all.

Some first connect then. Each writes its results to /data/losses.RANK, slowly while /data/slow exists.
"""

import time
import zlib
from pathlib import Path

from mpi4py import MPI

FIRST_ALL_TO_ALL = 2000

world = MPI.COMM_WORLD
value = world.rank
with Path(f"/data/losses.{world.rank}").open("a", buffering=1) as losses:
    for step in range(FIRST_ALL_TO_ALL + 20):
        if step < FIRST_ALL_TO_ALL:
            peers = (world.rank ^ 1, world.rank ^ 2)
            received = [world.sendrecv(value, peer, source=peer) for peer in peers]
        else:
            received = world.alltoall([value + peer for peer in range(world.size)])
        value = zlib.crc32(repr([value, received]).encode())
        losses.write(f"{step} {value}\n")
        if Path("/data/slow").exists():
            time.sleep(0.5)

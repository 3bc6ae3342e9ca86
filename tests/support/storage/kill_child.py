"""Takes snapshots and prunes for ever, until it is killed: `kill_child.py REPOSITORY SEED`.

Prints a line when it begins and one for each snapshot that exists.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from tests.support.storage.doubles import SMALL_SIZES, random_pages, take, text_pages

if __name__ == "__main__":
    repository, seed = Repository.open(sys.argv[1]), int(sys.argv[2])
    common = random_pages(100, 1)
    print("ready", flush=True)
    for number in range(1_000_000):
        own = random_pages(60, seed * 1000 + number) + text_pages(60, seed * 1000 + number)
        made = take(repository, {"rank-0": [(0, common + own)], "rank-1": [(1 << 40, own + common)]})
        print(made.snapshot, flush=True)
        # A prune may outlast the time until the kill, so every other child takes a second snapshot first.
        if (number + seed) % 2 == 0:
            prune(repository, PruneOptions(grace=timedelta(), alone=True, most_unused=0), sizes=SMALL_SIZES)

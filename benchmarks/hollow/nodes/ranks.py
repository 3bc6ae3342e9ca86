"""The ranks of a hollow tree: what libcwnccl.so answers in each, in a training with 3D parallelism."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from benchmarks.hollow.scenario import RANKS

_STAGES = 8
"""The nodes of one pipeline."""
_CALLS = 1000
_RANKS_PER_ROOT = 128
"""The library's default."""
_STATE_AFTER = {"freeze": "frozen", "arm": "armed", "down": "down", "thaw": "running", "resume": "running"}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


class HollowRank:
    """A rank with four communicators: the world, and its tensor, pipeline and data parallel groups."""

    def __init__(self, tree: int, trees: int, local_rank: int, address: str) -> None:
        pipeline, stage = divmod(tree, _STAGES)
        stages = min(_STAGES, trees - pipeline * _STAGES)
        groups = (
            ("world", tree * RANKS + local_rank, trees * RANKS),
            (f"tensor {tree}", local_rank, RANKS),
            (f"pipeline {pipeline} {local_rank}", stage, stages),
            (f"data {stage} {local_rank}", pipeline, len(range(stage, trees, _STAGES))),
        )
        self._comms = [{"id": _digest(name)[:16], "rank": rank, "size": size} for name, rank, size in groups]
        self._counts = {comm["id"]: _CALLS for comm in self._comms}
        for neighbour in (stage - 1, stage + 1):
            if 0 <= neighbour < stages:
                self._counts[f"{self._comms[2]['id']}:{stage}:{neighbour}"] = _CALLS
                self._counts[f"{self._comms[2]['id']}:{neighbour}:{stage}"] = _CALLS
        self._is_ahead = local_rank == 0
        self._address = address
        self.state = "running"

    def obey(self, verb: str, values: Mapping[str, Any]) -> dict[str, Any]:
        """Carry out a command of the control socket, and return the status."""
        self.state = _STATE_AFTER.get(verb, self.state)
        if verb == "freeze":
            # Ranks are never frozen at the same call, so the search needs a round in which they catch up.
            self._counts[self._comms[0]["id"]] += self._is_ahead
        elif verb == "target":
            self._counts |= values
        elif verb == "prepare":
            for comm in self._comms:
                if comm["rank"] % values.get("ranks_per_root", comm["size"]) == 0:
                    # An ncclUniqueId has 8 random bytes and a sockaddr_in, and then zeros.
                    comm["fresh"] = _digest(str(comm))[:32].ljust(256, "0")
        elif self.state == "running":
            for comm in self._comms:
                comm.pop("fresh", None)
        return {
            "state": self.state,
            "why": "",
            "busy": False,
            "comms": self._comms,
            "counts": self._counts,
            "refusals": [],
            "verbs": False,
            "connects": True,
            "simulates": True,
            "release": 22907,
            "settings": {},
            "address": self._address,
            "why_no_rdma": "",
            "fabric": False,
            "ranks_per_root": _RANKS_PER_ROOT,
        }

"""The chain of a version of weights: a keyframe, and the patches that lead from it to that version. Pure.

A keyframe holds all weights, and a patch the changes since the version before. A version's commit names the
manifests of its whole chain. So the version stays readable when earlier commits are deleted, and a prune
needs no notion of chains.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import islice
from typing import Annotated

from cw_snapshot._system.json_types import Count, NotRequired, TypedDict, checked, hex_bytes
from cw_snapshot.storage.format.commit import Commit, NodeManifest, is_snapshot_id

MAX_PATCHES = 64
"""The most patches after a keyframe. A replica that joins must fetch them all."""
_MAX_MANIFESTS = 1 << 15
"""The most manifests of patches in one chain. This many fit well into a commit."""
_STATE_ID_BYTES = 16


@dataclass(frozen=True)
class Link:
    """A keyframe or a patch."""

    state: str
    """A random id of the weights that result. Version numbers repeat when a trainer is rolled back."""
    nodes: tuple[NodeManifest, ...]
    """A manifest for each rank."""
    nbytes: int
    """The size of a keyframe's tensors, or of a patch."""


class _ChainLinkJson(TypedDict):
    state: Annotated[str, hex_bytes(_STATE_ID_BYTES)]
    bytes: Count


class PatchChainJson(TypedDict):
    links: list[_ChainLinkJson]
    ranks: Count
    parent: NotRequired[Annotated[str, is_snapshot_id] | None]


@dataclass(frozen=True)
class Chain:
    """A keyframe, then patches."""

    links: tuple[Link, ...]
    parent: str | None = None
    """The id of the version whose weights the keyframe repeats. A replica that is behind it goes on with that
    version's patches.
    """

    @classmethod
    def of(cls, commit: Commit) -> Chain:
        """Return the chain of a version. Raises ValueError if its commit has none."""
        fields = checked(commit.summary.get("chain"), PatchChainJson, "its chain")
        nodes = iter(commit.nodes)
        rows = fields["links"]
        ranks = fields["ranks"]
        has_all_manifests = ranks * len(rows) == len(commit.nodes)
        is_empty = not rows or not ranks
        if is_empty or not has_all_manifests:
            raise ValueError("its list of keyframe and patches does not match its manifests")
        parent = fields.get("parent")

        # The commit lists the manifests link by link, so each link takes the next `ranks` of them.
        links = []
        for row in rows:
            state = row["state"]
            links.append(Link(state, tuple(islice(nodes, ranks)), row["bytes"]))
        return cls(tuple(links), parent)

    def encode(self) -> PatchChainJson:
        links: list[_ChainLinkJson] = [{"state": link.state, "bytes": link.nbytes} for link in self.links]
        return {"links": links, "ranks": len(self.links[0].nodes), "parent": self.parent}

    @property
    def nodes(self) -> list[NodeManifest]:
        """The manifests as a commit names them: rank 0 has "k.0" in the keyframe, "p3.0" in patch 3."""
        return [
            replace(node, node=f"p{number}.{rank}" if number else f"k.{rank}")
            for number, link in enumerate(self.links)
            for rank, node in enumerate(link.nodes)
        ]

    @property
    def keyframe_due(self) -> bool:
        """Whether the patches are too many, or together have more than half of the keyframe's bytes."""
        keyframe, *patches = self.links
        max_patches = min(MAX_PATCHES, _MAX_MANIFESTS // len(keyframe.nodes))
        return len(patches) >= max_patches or 2 * sum(patch.nbytes for patch in patches) > keyframe.nbytes

    def after(self, state: str) -> tuple[Link, ...] | None:
        """Return the patches that lead from `state` to the end, or None if no link has that state."""
        states = [link.state for link in self.links]
        return self.links[states.index(state) + 1 :] if state in states else None

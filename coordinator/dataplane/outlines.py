"""The outlines of a snapshot's trees: the part of their metadata from which a coordinator places them.

They are in the commit, so that placing a job reads no object of any tree (P12). They leave out the "inner"
connections, whose two ends both belong to the job.
"""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

import msgspec
import zstandard

from cw_snapshot.coordinator.dataplane.manifests import metadata_of_trees
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.protocol.messages.take import SocketGroup, TreeOutline
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import SocketEndsJson, TreeMetadata

_log = logging.getLogger(__name__)
_MOST_BYTES = 128 << 20
"""The size limit of all outlines as JSON. Whoever can write a commit must not exhaust its reader's memory."""


def outline_of(metadata: TreeMetadata, inner: Collection[tuple[str, str]] = ()) -> TreeOutline:
    """Return a tree's outline.

    :param inner: the local and remote ADDRESS:PORT of TCP connections to leave out. Their other ends must be
        left out too.
    """
    groups: dict[tuple[str, str], SocketGroup] = {}
    inner_hosts = set()
    for sock in metadata["sockets"]:
        if sock["kind"] == "tcp" and (sock["local"], sock["remote"]) in inner:
            host, _, _ = sock["local"].rpartition(":")
            inner_hosts.add(host)
        elif sock["kind"] != "unix":
            empty = SocketGroup(kind=sock["kind"], state=sock["state"], local=[], remote=[])
            group = groups.setdefault((sock["kind"], sock["state"]), empty)
            group["local"].append(sock["local"])
            group["remote"].append(sock["remote"])
    outline = TreeOutline(sockets=list(groups.values()), inner_hosts=sorted(inner_hosts))
    if metadata.get("container", {}).get("own_network"):
        outline["interfaces"] = metadata["container"]["interfaces"]
    if "gpu" in metadata:
        outline["gpus"] = list(metadata["gpu"]["bytes"])
    if "nvlink_domain" in metadata:
        outline["nvlink_domain"] = metadata["nvlink_domain"]
    return outline


def sockets_in(outline: TreeOutline) -> list[SocketEndsJson]:
    """Return the sockets of an outline, in the form that they have in a tree's metadata."""
    return [
        {"kind": group["kind"], "state": group["state"], "local": local, "remote": remote}
        for group in outline["sockets"]
        for local, remote in zip(group["local"], group["remote"], strict=False)
    ]


def encode_outlines(outlines: Sequence[TreeOutline]) -> str:
    """Return `CommitSummary.outlines`. It is compressed, since most readers of a commit don't need it."""
    # With sorted keys, as in a manifest: interfaces of different names are paired in their order.
    return b64encode(zstandard.compress(msgspec.json.encode(outlines, order="sorted"))).decode()


def outlines_of_trees(repository: Repository, commit: Commit) -> list[TreeOutline]:
    """Return each tree's outline. If the commit has none, this does what `whole_outlines` does."""
    encoded = summary_of(commit).get("outlines")
    if encoded:
        try:
            text = zstandard.ZstdDecompressor().stream_reader(b64decode(encoded)).read(_MOST_BYTES)
            outlines = msgspec.json.decode(text, type=list[TreeOutline])
            if len(outlines) == len(commit.nodes):
                return outlines
        except (ValueError, TypeError, zstandard.ZstdError, msgspec.DecodeError) as error:
            _log.info("reading the metadata of all trees, because the outlines can't be read: %s", error)
    return whole_outlines(repository, commit)


def whole_outlines(repository: Repository, commit: Commit) -> list[TreeOutline]:
    """Return outlines with all connections, from each tree's metadata. Raises what `open_tree` does."""
    return [outline_of(metadata) for metadata in metadata_of_trees(repository, commit)]

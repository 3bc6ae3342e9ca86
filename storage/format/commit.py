"""The commit object: it is created last, and a snapshot exists exactly when its commit does.

Its name is `snapshots/<job>/<snapshot id>`, and its content is one checksummed JSON object.

A commit has one `NodeManifest` for each tree of the job. Despite the name, `nodes` is a list of these, and a
tree's *number* is its position there.

The trees of a take form *groups*, within which a common chunk is stored by only one tree. So a tree's reader
may need the packs of the whole group. In memory, each tree has its group as `peers`. In the JSON, each group
is listed once in `groups`, and a tree has only a position in that list.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import lru_cache
from typing import Annotated, Any

from cw_snapshot._system.json_types import Count, NotRequired, TypedDict, checked
from cw_snapshot.storage.backends.layout import FOLDERS, commit_name, is_digest
from cw_snapshot.storage.documents import encode_with_checksum, parse_object, verify_checksum
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import (
    BadIdentityError,
    CommitDamagedError,
    ForeignObjectError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.pages import Bytes

SCHEMA = "cw-snapshot/commit/1"
MAX_COMMIT_SIZE = 16 << 20
"""Largest commit object that a reader accepts, in bytes."""

MAX_IDENTITY_LENGTH = 64
MAX_NODE_LENGTH = 128
_IDENTITY = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*", re.ASCII)
_SNAPSHOT_ID = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{8}", re.ASCII)
_ID_TIME = "%Y%m%dT%H%M%SZ"
_ID_FIELDS = re.compile(r"(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)Z", re.ASCII)
_CREATED = "%Y-%m-%dT%H:%M:%S.%fZ"


@dataclass(frozen=True, order=True)
class SnapshotRef:
    """Identifies a snapshot by its job id and snapshot id."""

    job: str
    snapshot: str

    @property
    def name(self) -> str:
        """Name of the commit object."""
        return commit_name(self.job, self.snapshot)


@dataclass(frozen=True)
class NodeManifest:
    """A commit's reference to the manifest of one tree, and to the objects that were written with it."""

    node: str
    digest: str
    """The manifest object's digest, 64 hexadecimal digits."""
    size: int
    """The size of the manifest object in bytes."""
    locations: str | None = None
    """The digest of the tree's *locations*: an optional object that lists the packs it stored or reused."""
    metadata: str | None = None
    """The digest of the object that repeats the manifest's metadata; None for a small manifest."""
    peers: tuple[str, ...] = ()
    """The `locations` of all trees in this tree's group, its own included. Empty for a tree that is alone."""
    folders: frozenset[str] | None = None
    """The folders below `packs/` that hold the group's packs; None if that may be any folder. Only a large
    repository, which is pruned folder by folder, records them.
    """

    @property
    def ref(self) -> ManifestRef:
        """What a `TreeReader` needs to load this node's manifest and to find its chunks."""
        return ManifestRef(
            self.digest, self.size, None, self.locations, self.metadata, self.peers, self.folders
        )


def node_manifests(
    nodes: Sequence[str], refs: Sequence[ManifestRef], groups: Iterable[Sequence[int]]
) -> tuple[NodeManifest, ...]:
    """Return a commit's entries for the trees that were stored as `refs` on `nodes`.

    :param groups: the numbers of the trees that shared a `ChunkBroker`, and so store chunks for each other.
    """
    peers: dict[int, tuple[str, ...]] = {}
    folders = {tree: ref.folders for tree, ref in enumerate(refs)}
    for group in groups:
        if len(group) > 1:
            locations = (refs[tree].locations for tree in group)
            group_locations = tuple(digest for digest in locations if digest)
            peers |= dict.fromkeys(group, group_locations)
            folders |= dict.fromkeys(group, folders_of(refs[tree] for tree in group))
    return tuple(
        NodeManifest(
            node, ref.digest, ref.size, ref.locations, ref.metadata, peers.get(tree, ()), folders[tree]
        )
        for tree, (node, ref) in enumerate(zip(nodes, refs, strict=True))
    )


def groups_of(trees: Sequence[NodeManifest]) -> list[list[int]]:
    """Return the groups that `node_manifests` was given, in the order of their first trees."""
    groups: dict[object, list[int]] = {}
    for number, tree in enumerate(trees):
        # The trees of a group have the same peers. A tree without peers is a group by itself.
        groups.setdefault(tree.peers or number, []).append(number)
    return list(groups.values())


def folders_of(trees: Iterable[NodeManifest | ManifestRef]) -> frozenset[str] | None:
    """Return the folders that any of these trees relies on, or None if a tree may rely on any folder."""
    folders: set[str] = set()
    for tree in trees:
        if tree.folders is None:
            return None
        folders |= tree.folders
    return frozenset(folders)


@dataclass(frozen=True)
class Commit:
    """The content of a commit object: a snapshot's identity and the manifests of its nodes."""

    job: str
    snapshot: str
    incarnation: int
    """0 for the job as it was started, one more after each restore."""
    created: datetime
    """When the snapshot was committed, in UTC."""
    nodes: tuple[NodeManifest, ...]
    indexes: tuple[str, ...] = ()
    """Digests of the index objects that were written for this snapshot. They say in which pack each new chunk
    is.
    """
    name: str | None = None
    """The optional name that the user gave the snapshot, by which commands can find it."""
    before: tuple[str, ...] = ()
    """Ids of the job's snapshots that already existed when this one was committed; only the newest, if there
    were many. They count as older than this one, whatever the clocks say. Empty for a job's first snapshot,
    and in commits that an older cw-snapshot wrote.
    """
    summary: Mapping[str, Any] = field(default_factory=dict)
    """JSON that the committer records about the take, such as timings and sizes. The commit format does not
    interpret it.
    """

    @property
    def ref(self) -> SnapshotRef:
        return SnapshotRef(self.job, self.snapshot)


def check_identity(kind: str, value: str, longest: int = MAX_IDENTITY_LENGTH) -> None:
    """Raise an error unless `value` is a valid job id, snapshot name or node name of at most `longest`
    characters.
    """
    if len(value) > longest or not _IDENTITY.fullmatch(value):
        raise BadIdentityError(kind=kind, value=value[:200], longest=longest)


@lru_cache(4096)  # each commit of a job lists up to 256 of the others
def is_snapshot_id(text: str) -> bool:
    if not _SNAPSHOT_ID.fullmatch(text):
        return False
    try:
        snapshot_time(text)
    except ValueError:  # no such date
        return False
    return True


def new_snapshot_id(now: datetime) -> str:
    """Return a new snapshot id: the timezone-aware time `now` in UTC, and 8 random hexadecimal digits."""
    return f"{now.astimezone(timezone.utc).strftime(_ID_TIME)}-{secrets.token_hex(4)}"


def snapshot_time(snapshot: str) -> datetime:
    """Return the creation time that a snapshot id contains, to the second.

    :raises ValueError: the id or its date is invalid.
    """
    match = _ID_FIELDS.fullmatch(snapshot.partition("-")[0])
    if match is None:
        raise ValueError(f"{snapshot!r} is no snapshot id")
    # Python 3.10 reads only this spelling, and `strptime` is too slow for long listings.
    return datetime.fromisoformat("{}-{}-{}T{}:{}:{}+00:00".format(*match.groups()))


_Digest = Annotated[str, is_digest]


class _CommitNodeJson(TypedDict):
    node: str
    manifest: _Digest
    size: Count
    locations: NotRequired[_Digest | None]
    metadata: NotRequired[_Digest | None]
    group: NotRequired[Count | None]
    folders: NotRequired[list[Annotated[str, FOLDERS.__contains__]] | None]


class _CommitJson(TypedDict):
    schema: str
    repository: str
    job: str
    snapshot: str
    incarnation: Count
    created: str
    name: NotRequired[str | None]
    nodes: list[_CommitNodeJson]
    groups: NotRequired[list[list[_Digest]] | None]
    indexes: list[_Digest]
    before: NotRequired[list[Annotated[str, is_snapshot_id]] | None]
    summary: dict[str, Any]


def encode_commit(commit: Commit, cipher: RepositoryCipher) -> Bytes:
    """Return the bytes of the commit object.

    :raises CwError: the job id, the snapshot's name or a node's name is invalid.
    :raises ValueError: the summary is not JSON, or the commit is larger than a reader accepts.
    """
    check_identity("job id", commit.job)
    if commit.name is not None:
        check_identity("snapshot name", commit.name)
    for entry in commit.nodes:
        check_identity("node name", entry.node, MAX_NODE_LENGTH)
    distinct_peers = dict.fromkeys(entry.peers for entry in commit.nodes if entry.peers)
    groups = {peers: number for number, peers in enumerate(distinct_peers)}
    document: _CommitJson = {
        "schema": SCHEMA,
        "repository": cipher.repository_id,
        "job": commit.job,
        "snapshot": commit.snapshot,
        "incarnation": commit.incarnation,
        "created": commit.created.astimezone(timezone.utc).strftime(_CREATED),
        "name": commit.name,
        "nodes": [_encode_node(entry, groups.get(entry.peers)) for entry in commit.nodes],
        "indexes": list(commit.indexes),
        "before": list(commit.before),
        "summary": dict(commit.summary),
    }
    if groups:
        document["groups"] = [list(peers) for peers in groups]
    data = cipher.encrypt(encode_with_checksum(document), commit.ref.name)
    if len(data) > MAX_COMMIT_SIZE:
        raise ValueError(f"the commit would have {len(data)} bytes; {MAX_COMMIT_SIZE} are allowed")
    return data


def _encode_node(entry: NodeManifest, group: int | None) -> _CommitNodeJson:
    node = _CommitNodeJson(node=entry.node, manifest=entry.digest, size=entry.size)
    if entry.locations is not None:
        node["locations"] = entry.locations
    if entry.metadata is not None:
        node["metadata"] = entry.metadata
    if group is not None:
        node["group"] = group
    if entry.folders is not None:
        node["folders"] = sorted(entry.folders)
    return node


def decode_commit(data: bytes, ref: SnapshotRef, cipher: RepositoryCipher) -> Commit:
    """Parse the commit object of `ref`.

    :raises CommitDamagedError: it is not a commit, or not that of `ref`, whatever the bytes.
    :raises ForeignObjectError: it was written for another repository.
    """
    try:
        data = bytes(cipher.decrypt(data, ref.name))
        document = parse_object(data)
        schema = checked(document.get("schema"), str, "its schema")
        if schema != SCHEMA:
            raise UnsupportedFormatError(name=ref.name, found=schema[:80], supported=SCHEMA)
        verify_checksum(document, data)
        repository_id = checked(document.get("repository"), str, "its repository")
        if repository_id != cipher.repository_id:
            raise ForeignObjectError(name=ref.name, found=repository_id[:80], expected=cipher.repository_id)
        commit = _parse_commit(checked(document, _CommitJson, "the commit"))
        if commit.ref != ref:
            raise ValueError(f"it holds the commit {commit.ref.name} instead")
        return commit
    except ValueError as error:
        raise CommitDamagedError(name=ref.name, what=str(error)) from error
    except BadIdentityError as error:
        raise CommitDamagedError(name=ref.name, what=error.message) from error


def _parse_commit(document: _CommitJson) -> Commit:
    name = document.get("name")
    if name is not None:
        check_identity("snapshot name", name)
    groups = [tuple(group) for group in document.get("groups") or ()]
    return Commit(
        job=document["job"],
        snapshot=document["snapshot"],
        incarnation=document["incarnation"],
        created=datetime.strptime(document["created"], _CREATED).replace(tzinfo=timezone.utc),
        nodes=tuple(_parse_node(node, groups) for node in document["nodes"]),
        indexes=tuple(document["indexes"]),
        name=name,
        before=tuple(document.get("before") or ()),
        summary=document["summary"],
    )


def _parse_node(node: _CommitNodeJson, groups: Sequence[tuple[str, ...]]) -> NodeManifest:
    check_identity("node name", node["node"], MAX_NODE_LENGTH)
    group = node.get("group")
    if group is not None and group >= len(groups):
        raise ValueError("a node is in a group that is not listed")
    folders = node.get("folders")
    return NodeManifest(
        node=node["node"],
        digest=node["manifest"],
        size=node["size"],
        locations=node.get("locations"),
        metadata=node.get("metadata"),
        peers=() if group is None else groups[group],
        folders=None if folders is None else frozenset(folders),
    )

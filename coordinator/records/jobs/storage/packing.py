"""The form in which a shared store keeps a job: one small document, and compressed parts for large fields.

A value in a store is limited to 1 MB, and a large job's field `former_addresses` can grow by half of that
with each restore. A part never changes. Its name is its digest and a random suffix, so a name that the
document has dropped is never used again, and the part can be deleted without a lock.

`pack` turns a `JobEntry` into this stored document and its parts, and `unpack` does the reverse:

    {"schema": ..., "epoch": ..., "holders": ..., "changed": ...,
     "record": {SMALL_FIELD: VALUE}, "migration": {SMALL_FIELD: VALUE},
     "parts": {"record": {LARGE_FIELD: [PART_NAME, ...]}, "migration": ...}}
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.jobs.storage.documents import DocumentKind
from cw_snapshot.coordinator.records.store.interface import Document

SCHEMA = "cw-snapshot/cluster-job/1"
_KINDS: tuple[DocumentKind, ...] = ("record", "migration")
_LARGEST_FIELD = 32 << 10
"""The most bytes of JSON that a field may have and stay in the document."""
_PART_BYTES = 512 << 10
"""Compressed bytes in a part. In base64 they take a third more."""


@dataclass(frozen=True, slots=True)
class JobEntry:
    """All that a shared store knows of a job. It is one value, so that a single conditional write both
    changes the job and proves that the writer is still among the `holders`.
    """

    documents: Mapping[DocumentKind, Document] = field(default_factory=dict)
    """The job's record and its unfinished migration, as far as they exist, each with all its fields."""
    epoch: int = 0
    """Raised by each process that gets a hold on the job."""
    holders: Mapping[str, str] = field(default_factory=dict)
    """By kind of hold, a random token of the process that has got it last."""
    changed: float = 0
    """When the record was last written, in seconds since 1970."""


@dataclass(frozen=True, slots=True)
class PackedEntry:
    """A job's entry together with its stored form."""

    entry: JobEntry = field(default_factory=JobEntry)
    document: Document = field(default_factory=dict)
    parts: Mapping[str, str] = field(default_factory=dict)
    """The content of each part that the document names, in base64."""

    def parts_of(self, kind: DocumentKind, name: str) -> list[str]:
        """Return the names of the parts of one field; none if it is small."""
        return list(self.document.get("parts", {}).get(kind, {}).get(name, ()))


def pack(entry: JobEntry, before: PackedEntry) -> PackedEntry:
    """Return the stored form of an entry that replaces `before`. Unchanged fields keep their parts."""
    document: Document = {"schema": SCHEMA, "epoch": entry.epoch, "holders": dict(entry.holders)}
    document |= {"changed": entry.changed, "parts": {}}
    parts: dict[str, str] = {}
    for kind, fields in entry.documents.items():
        document[kind] = {}
        for name, value in fields.items():
            field_parts = _parts_of_field(kind, name, value, before)
            if field_parts:
                document["parts"].setdefault(kind, {})[name] = list(field_parts)
                parts |= field_parts
            else:
                document[kind][name] = value
    return PackedEntry(entry, document, parts)


def _parts_of_field(kind: DocumentKind, name: str, value: Any, before: PackedEntry) -> dict[str, str]:
    """Return the parts that store a field's value, by name; none if it is small enough for the document."""
    old_part_names = before.parts_of(kind, name)
    if old_part_names:
        old_value = before.entry.documents[kind][name]
        if old_value is value or old_value == value:  # `is` saves comparing a large value
            return {part: before.parts[part] for part in old_part_names}
    text = json.dumps(value, separators=(",", ":"))
    return _split(text) if len(text) > _LARGEST_FIELD else {}


def unpack(document: Document, read_part: Callable[[str], str], before: PackedEntry) -> PackedEntry:
    """Return the entry that a stored document stands for. Parts that `before` has are not read again.

    :raises ValueError: the document or a part is damaged.
    """
    try:
        if document["schema"] != SCHEMA:
            raise ValueError(f"its schema is {document['schema']}, not {SCHEMA}")
        documents = {kind: dict(document[kind]) for kind in _KINDS if kind in document}
        parts: dict[str, str] = {}
        for kind, fields in documents.items():
            for name, part_names in document["parts"].get(kind, {}).items():
                field_parts = {part: before.parts.get(part) or read_part(part) for part in part_names}
                is_unchanged = field_parts and part_names == before.parts_of(kind, name)
                fields[name] = before.entry.documents[kind][name] if is_unchanged else _join(field_parts)
                parts |= field_parts
        entry = JobEntry(
            documents, int(document["epoch"]), dict(document["holders"]), float(document["changed"])
        )
    except (KeyError, TypeError, AttributeError, OverflowError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error
    return PackedEntry(entry, document, parts)


def _digest(data: bytes) -> str:
    return blake2b(data, digest_size=16).hexdigest()


def _split(text: str) -> dict[str, str]:
    """Compress a field's JSON and cut it into parts. Return each part in base64, by its name."""
    import zstandard

    compressed = zstandard.compress(text.encode())
    pieces = (compressed[offset : offset + _PART_BYTES] for offset in range(0, len(compressed), _PART_BYTES))
    return {f"{_digest(piece)}-{runtime.token_hex(8)}": b64encode(piece).decode() for piece in pieces}


def _join(parts: Mapping[str, str]) -> Any:
    """Return the value that `_split` has cut into these parts, after checking their digests."""
    import zstandard

    pieces = {name: b64decode(text) for name, text in parts.items()}
    damaged_parts = [name for name, piece in pieces.items() if name.partition("-")[0] != _digest(piece)]
    if damaged_parts:
        raise ValueError(f"its part {damaged_parts[0]} is damaged")
    try:
        return json.loads(zstandard.decompress(b"".join(pieces.values())))
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from error

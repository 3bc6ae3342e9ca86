"""Reading only the metadata of a tree. Unlike `reader.py` it needs no numpy, which is slow to import."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, ManifestDamagedError
from cw_snapshot.storage.format.manifest import MAX_MANIFEST_SIZE, ManifestRef, decode_metadata


def load_metadata(repository: Repository, ref: ManifestRef) -> Mapping[str, Any]:
    """Return the metadata of a tree, if possible without reading its manifest, whose size grows with the
    tree's memory. What is read is verified against its digest.

    :raises ManifestDamagedError: the manifest is damaged.
    :raises ObjectMissingError: the manifest does not exist.
    """
    if ref.metadata is not None:
        with suppress(IntegrityError):
            return _read(repository, layout.metadata_name(ref.metadata))
    return _read(repository, layout.manifest_name(ref.digest))


def _read(repository: Repository, name: str) -> Mapping[str, Any]:
    data = layout.read_verified(
        repository.backend, name, limit=MAX_MANIFEST_SIZE, damaged=ManifestDamagedError
    )
    return decode_metadata(data, name, repository.cipher)

"""The bundle in which a migration sends a skeleton: criu's images, the tree's metadata and the content of its
copied files.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.kernel.vm_io import Buffer
from cw_snapshot.snapshot.migration.batches import BatchKind, ControlMessage

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_MAPPED_BYTES = 1 << 20
"""The size from which an image file of criu's is mmapped for sending instead of read. Such large images hold
the job's shared memory.
"""


class _ImageBundleJson(TypedDict):
    metadata: TreeMetadata
    images: list[str]
    carried: list[tuple[str, int, list[int]]]
    """The name, the size and the pieces' offsets of each file."""


@dataclass(frozen=True, slots=True)
class ImageBundle:
    metadata: TreeMetadata
    images: Mapping[str, Buffer]
    """The content of criu's images, by file name."""
    carried: Mapping[str, FileContents]
    """The content of the job's files that a migration sends to the target along with the skeleton. Each key
    is the name that the file's record in the tree's metadata gives for its content, in the field `carried`.
    """

    def to_message(self, kind: BatchKind) -> ControlMessage:
        """Return a message whose parts are the images, and then the pieces of each carried file."""
        parts = list(self.images.values())
        carried = []
        for name, file in self.carried.items():
            offsets = [offset for offset, _ in file.parts]
            carried.append((name, file.size, offsets))
            parts += [content for _, content in file.parts]
        return ControlMessage(
            kind, _ImageBundleJson(metadata=self.metadata, images=[*self.images], carried=carried), parts
        )

    @classmethod
    def from_message(cls, message: ControlMessage) -> ImageBundle:
        document: _ImageBundleJson = message.document
        parts = iter(message.parts)
        images = {Path(name).name: next(parts) for name in document["images"]}
        carried = {
            name: FileContents([(offset, bytes(next(parts))) for offset in offsets], size)
            for name, size, offsets in document["carried"]
        }
        return cls(document["metadata"], images, carried)

    def write_images(self, folder: Path) -> None:
        for name, content in self.images.items():
            (folder / name).write_bytes(content)


def read_images(folder: Path) -> dict[str, Buffer]:
    return {path.name: _content(path) for path in folder.glob("*.img")}


def _content(path: Path) -> Buffer:
    with path.open("rb", buffering=0) as file:
        if path.stat().st_size < _MAPPED_BYTES:
            return file.readall()
        return memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))

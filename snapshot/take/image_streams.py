"""The streams of a snapshot that are files: criu's images, and the job's files that are carried."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.libraries.take import LibrarySource
from cw_snapshot.snapshot.memory import family_images
from cw_snapshot.snapshot.memory.shadows.shadow_pages import TakeStream
from cw_snapshot.snapshot.memory.shadows.sources import FileBytes


def image_streams(folder: Path, carried: Mapping[str, FileContents | LibrarySource]) -> list[TakeStream]:
    """Streams of what is in criu's image folder, and of `carried` files by their names."""
    files = {f"image/{path.name}": path for path in sorted(folder.glob("*.img"))}
    families = sorted((folder / family_images.FOLDER).glob("*.img"))
    files |= {f"{family_images.FOLDER}/{path.name}": path for path in families}
    sources: dict[str, FileBytes | FileContents | LibrarySource]
    sources = {**{name: FileBytes(path) for name, path in files.items()}, **carried}
    return [TakeStream(name, source, "meta", source.size) for name, source in sources.items()]

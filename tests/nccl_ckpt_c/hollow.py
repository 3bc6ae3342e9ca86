"""Building hollow.c and hollow_graphs.c."""

from __future__ import annotations

from pathlib import Path

from tests.support.build import compile_c


def build(folder: Path) -> Path:
    """One library that is both libnccl.so.2 and libcuda.so.1."""
    options = ("-shared", "-fPIC", "-Wno-unused-parameter")
    sources = [Path(__file__).with_name(name) for name in ("hollow.c", "hollow_graphs.c")]
    library = compile_c(sources, folder / "libnccl.so.2", *options)
    (folder / "libcuda.so.1").symlink_to(library.name)
    return library

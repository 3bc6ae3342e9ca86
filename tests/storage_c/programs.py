"""Building the C programs that test native/storage/."""

from __future__ import annotations

import platform
from pathlib import Path

from tests.criu_cow_c.conftest import SANITIZERS
from tests.support.build import compile_c

SOURCES = Path(__file__).parents[2] / "native/storage"


def sanitized(driver: Path, folder: Path) -> Path:
    """Build `driver` with the sanitizers and vector instructions. It includes the files that it tests; chunk
    ids and the cipher are linked in.
    """
    blake3 = max(Path("/usr/share/cargo/registry").glob("blake3-*/c"))  # installed by scripts/setup
    vector = "blake3_*_unix.S" if platform.machine() == "x86_64" else "blake3_neon.c"
    theirs = [blake3 / f"blake3{part}.c" for part in ("", "_dispatch", "_portable")] + [*blake3.glob(vector)]
    library = compile_c(theirs, folder / "libblake3.so", "-w", "-shared", "-fPIC")
    sources = [driver, SOURCES / "chunk_id.c", SOURCES / "cipher.c", library]
    options = ["-O3", *SANITIZERS, "-DCW_HAS_BLAKE3", f"-I{blake3}", "-lzstd"]
    return compile_c(sources, folder / driver.stem, *options)

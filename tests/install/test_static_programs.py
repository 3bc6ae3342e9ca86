"""A release links the static programs with musl, and a checkout with glibc. Only a release would notice."""

import hashlib
import os
import re
import subprocess
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2]


def static_sources() -> list[Path]:
    sources = set()
    for file in SOURCE.glob("native/*/CMakeLists.txt"):
        text = file.read_text()
        for program in re.findall(r"target_link_options\((\S+) .*CW_STATIC_OPTIONS", text):
            names = re.search(rf"add_executable\({program}\s([^)]*)", text)[1]
            sources.update((file.parent / name).resolve() for name in names.split())
    return sorted(sources)


@pytest.mark.timeout(600)  # the first run downloads the compiler
def test_they_compile_with_musl(tmp_path: Path) -> None:
    subprocess.run([SOURCE / "scripts/release", "--help"], check=True, capture_output=True)  # installs zig
    lock = hashlib.sha256((SOURCE / "packaging/locks/tools.txt").read_bytes()).hexdigest()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    python = cache / f"cw-snapshot/tools-{lock[:16]}/bin/python"
    sources = static_sources()
    assert SOURCE / "native/slurm/task.c" in sources
    for source in sources:
        options = ["-target", f"{os.uname().machine}-linux-musl", "-std=gnu11", '-DCW_VERSION="0"']
        command = [python, "-m", "ziglang", "cc", *options, "-c", source, "-o", tmp_path / "object.o"]
        subprocess.run(command, check=True, env=os.environ | {"ZIG_GLOBAL_CACHE_DIR": str(tmp_path)})

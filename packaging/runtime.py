"""The part of the bundle that others made: Python, its packages, and criu's folder."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import inputs
import linking
from workshop import HERE, HOME, HOST, LOCKS, PYTHON, cached, run, write

INTERPRETER = "libexec/python3"
"""Not in bin/, which users put on PATH. Running agents start it after an upgrade, so the name must stay."""
LIBRARY = f"lib/python{PYTHON}"
SITE = f"{LIBRARY}/site-packages"
CRIU = "lib/cw-snapshot/criu"
_PROGRAMS = ("usr/sbin/criu", "usr/sbin/nft", "usr/bin/ip", "usr/bin/nsenter", "usr/bin/unshare")
_UNUSED = re.compile(
    r"/(__pycache__|config-3[^/]*|curses|ensurepip|idlelib|pydoc_data|sqlite3|test|tkinter|turtledemo|venv)/"
    r"|/lib-dynload/(_curses|_ctypes_test|_sqlite|_test|_tkinter|readline|_?xx)"
)
_OF_THE_HOST = {b"/ssl/cert": b"/etc/ssl/cert", b"/share/zoneinfo": b"/usr/share/zoneinfo"}
_STARTER = """#!/bin/sh
here=$(dirname "$(readlink -f "$0")")
lib=$here/{lib}
exec "$lib/{loader}" --library-path "$lib" "$here/{program}" "$@"
"""


def runtime(arch: str) -> Path:
    def make(root: Path) -> None:
        _python(arch, root)
        _criu(arch, root / CRIU)
        compile_bytecode(root if arch == HOST else runtime(HOST), root, "lib")

    locks = [inputs.lock("conda", arch), inputs.lock("debian", arch), LOCKS / "python.txt"]
    code = [HERE / f"{name}.py" for name in ("runtime", "inputs", "linking", "workshop", "host_certifi")]
    return cached(f"runtime-{arch}", [*locks, *code], make)


def compile_bytecode(host: Path, root: Path, folder: str) -> None:
    """Compile with the Python in `host`. The result is valid whatever times the files get."""
    options = ["-q", "-f", "--invalidation-mode=unchecked-hash", "-s", root]
    run(host / INTERPRETER, "-I", "-B", "-m", "compileall", *options, root / folder)


def _relocated(data: bytes, placeholder: bytes) -> bytes:
    """Replace the path that conda built in. Root must not read OpenSSL's settings from a home folder."""

    def replaced(text: bytes) -> bytes:
        for tail, path in _OF_THE_HOST.items():
            text = text.replace(placeholder + tail, path)
        return text.replace(placeholder, f"/{HOME}".encode())

    if not data.startswith(b"\x7fELF"):
        return replaced(data)
    return re.sub(re.escape(placeholder) + b"[^\0]*", lambda m: replaced(m[0]).ljust(len(m[0]), b"\0"), data)


def _python(arch: str, root: Path) -> None:
    conda = inputs.conda(arch).resolve()
    placeholders = {
        package / entry["_path"]: entry.get("prefix_placeholder")
        for package in conda.iterdir()
        for entry in json.loads((package / "info/paths.json").read_text())["paths"]
    }

    def copy(source: Path, name: str, mode: int = 0o644) -> None:
        data, placeholder = source.read_bytes(), placeholders[source.resolve()]
        write(root / name, _relocated(data, placeholder.encode()) if placeholder else data, mode)

    copy(conda / f"python/bin/python{PYTHON}", INTERPRETER, 0o755)
    for file in (conda / "python" / LIBRARY).rglob("*"):
        if file.is_file() and not _UNUSED.search(name := str(file.relative_to(conda / "python"))):
            copy(file, name)
    site = root / SITE
    inputs.install_wheels(arch, site)
    # Scripts contain the path of the Python that installed them, and RECORD their checksums.
    for folder in [site / "bin", *site.glob("numpy/**/tests"), site / "numpy/f2py"]:
        shutil.rmtree(folder, ignore_errors=True)
    for file in [*site.glob("*.dist-info/RECORD"), *site.glob(".lock")]:
        file.unlink()
    # requests brings the real certifi, which would hide ours and distrust a site's own authorities.
    for folder in list(site.glob("certifi*")):
        shutil.rmtree(folder)
    write(site / "certifi.py", (HERE / "host_certifi.py").read_bytes())
    # The interpreter's DT_RPATH names lib/. It applies to all that it loads, ahead of LD_LIBRARY_PATH.
    for library in linking.closure(linking.binaries(root), sorted(conda.glob("*/lib"))):
        copy(library, f"lib/{library.name}")
    linking.check(linking.binaries(root), arch)


def _criu(arch: str, folder: Path) -> None:
    """Regular files only: `cw-snapshot setup-criu` unpacks nothing else."""
    debian, lib, loader = inputs.debian(arch), f"usr/lib/{arch}-linux-gnu", linking.LOADER[arch]
    # All of glibc, as the libraries that we preload name its old parts; glibc opens libgcc by itself.
    files = [debian / lib / name for name in (loader, *linking.LIBC, "libgcc_s.so.1")]
    files += [debian / program for program in _PROGRAMS]
    for file in [*files, *linking.closure(files, [debian / lib])]:
        write(folder / file.relative_to(debian), file.read_bytes(), 0o755)
    for program in _PROGRAMS:
        write(folder / Path(program).name, _STARTER.format(lib=lib, loader=loader, program=program), 0o755)
    for name in ("usr/lib/python3/dist-packages/pycriu", "usr/share/common-licenses"):
        shutil.copytree(debian / name, folder / name)
    for spec, _, _ in inputs.pins("debian", arch):
        name = f"usr/share/doc/{spec.partition('=')[0]}/copyright"
        write(folder / name, (debian / name).read_bytes())
    write(folder / "packages.txt", inputs.lock("debian", arch).read_bytes())

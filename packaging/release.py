"""Build a release from this folder's files and the versions in packaging/locks."""

from __future__ import annotations

import argparse
import gzip
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import bundle
import formats
import inputs
import wheels
from workshop import CACHE, DEBIAN_ARCH, HOST, SOURCE, VERSION, fail, progress, run, sha256, write

FORMATS = {"bundle": formats.bundle, "deb": formats.deb, "rpm": formats.rpm, "image": formats.image}
KINDS = ["wheel", "torch-wheel", *FORMATS]


def build(arches: list[str], kinds: list[str], work: Path, fast: bool) -> Iterator[Path]:
    """Yield each file of the release as it is ready."""

    @cache
    def wheel(arch: str) -> Path:
        progress(f"compiling the native parts and the wheel for {arch}")
        made = wheels.build(arch, work / arch)
        bundle.unpack(made, arch, work / arch / "site")
        return made

    @cache
    def root(arch: str) -> Path:
        folder = wheel(arch).parent / "root"
        progress(f"assembling Python, criu and our code for {arch}")
        bundle.assemble(arch, work / arch / "site", folder, folder if arch == HOST else root(HOST))
        return folder

    for arch in arches:
        if "wheel" in kinds:
            yield wheel(arch)
        if "torch-wheel" in kinds:
            progress(f"compiling the wheel of cw-snapshot-torch for {arch}")
            library = wheels.build(arch, work / f"torch-{arch}", wheels.LIBRARY)
            bundle.unpack(library, arch, library.parent / "site")
            yield library
        for kind in filter(kinds.__contains__, FORMATS):
            content = root(arch)
            progress(f"packing the {kind} for {arch}")
            yield FORMATS[kind](content, arch, Path(tempfile.mkdtemp(dir=work)), fast)
        if "tar" in kinds:  # the bundle's content, for machines without zstd
            archive = work / f"cw-snapshot-{VERSION}-linux-{arch}.tar.gz"
            with gzip.GzipFile(archive, "wb", compresslevel=1, mtime=0) as packed:
                formats.tar(root(arch), "", packed)
            yield archive
    if "sources" in kinds:
        archive = work / f"cw-snapshot-{VERSION}-sources.tar"
        with archive.open("wb") as file:
            formats.tar(inputs.debian_sources(), archive.stem, file)
        yield archive


def check_tests(*, required: bool) -> None:
    """Say whether each part of the tests has passed on these files.

    Only a release for others requires that. Users and the tests themselves build from any commit.
    """
    check = subprocess.run([SOURCE / "scripts/passed-parts"], stdout=subprocess.PIPE, check=False)
    if check.returncode == 0:
        return
    if required:
        fail(
            f"run `scripts/test --all PART` for each of these parts first:\n{check.stdout.decode().rstrip()}"
        )
    progress("not all tests have passed on these files; scripts/passed-parts names the parts")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/release", description=__doc__)
    parser.add_argument("--arch", action="append", choices=DEBIAN_ARCH, help=f"repeatable; default: {HOST}")
    parser.add_argument(
        "--only",
        action="append",
        choices=[*KINDS, "tar", "sources"],
        help="repeatable; default: all but tar and sources",
    )
    parser.add_argument("--out", type=Path, default=SOURCE / "dist", metavar="DIR", help="default: dist")
    parser.add_argument("--fast", action="store_true", help="compress lightly, for tests")
    parser.add_argument("--relock", action="store_true", help="pin the newest versions; build nothing")
    parser.add_argument("--tested", action="store_true", help="refuse unless all tests have passed")
    options = parser.parse_args()
    os.umask(0o022)
    if options.relock:
        inputs.relock()
        return
    check_tests(required=options.tested)
    if "SOURCE_DATE_EPOCH" not in os.environ:
        os.environ["SOURCE_DATE_EPOCH"] = run("git", "-C", SOURCE, "log", "-1", "--format=%ct").strip()
    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="build-", dir=CACHE) as work:  # hard links need one file system
        for made in build(options.arch or [HOST], options.only or KINDS, Path(work), options.fast):
            print(shutil.copy(made, options.out), flush=True)
    files = sorted(path for path in options.out.glob("cw[-_]snapshot[-_]*") if path.is_file())
    write(options.out / "SHA256SUMS", "".join(f"{sha256(file)}  {file.name}\n" for file in files))


if __name__ == "__main__":
    main()

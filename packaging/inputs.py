"""Fetching what others made, as pinned in locks/, through this machine's package sources."""

from __future__ import annotations

import json
import platform
import shutil
import tempfile
from email import message_from_string
from pathlib import Path

from workshop import DEBIAN_ARCH, GLIBC, LOCKS, PYTHON, SOURCE, cached, fail, run, sha256, write

SUITE = "trixie"
_CONDA_ARCH = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
_CONDA = "python bzip2 libexpat libffi libgcc liblzma libmpdec libstdcxx libuuid libzlib openssl zstd"
# A library that is missing here fails the build by name (linking.py).
_DEBIAN = """criu python3-pycriu nftables iproute2 util-linux busybox base-files gcc-14-base
    libbpf1 libbsd0 libc6 libcap2 libedit2 libelf1t64 libffi8 libgcc-s1 libgmp10 libgnutls30t64 libhogweed6t64
    libidn2-0 libjansson4 libmd0 libmnl0 libnet1 libnettle8t64 libnftables1 libnftnl11 libnl-3-200 libp11-kit0
    libpcre2-8-0 libprotobuf-c1 librust-blake3-dev libselinux1 libtasn1-6 libtinfo6 libunistring5 libuuid1
    libxtables12 libzstd1 zlib1g"""
_AGAIN = "`scripts/release --relock` pins today's versions"


def lock(kind: str, arch: str) -> Path:
    """Lines of `SPECIFICATION SHA256 NOTE`. The note is conda's licence, or Debian's source package."""
    return LOCKS / f"{kind}-{arch}.txt"


def pins(kind: str, arch: str) -> list[list[str]]:
    return [line.split(maxsplit=2) for line in lock(kind, arch).read_text().splitlines()]


def _micromamba(arch: str, prefix: Path, *words: str) -> str:
    where = ["--prefix", prefix, "--platform", _CONDA_ARCH[arch], "--override-channels", "-c", "conda-forge"]
    return run("env", f"CONDA_OVERRIDE_GLIBC={GLIBC}", "micromamba", "create", "--yes", *where, *words)


def conda(arch: str) -> Path:
    """A folder with each conda package as it was published: installed ones contain the path of the build."""

    def make(folder: Path) -> None:
        with tempfile.TemporaryDirectory() as temp:
            _micromamba(
                arch, Path(temp, "env"), "--no-pyc", "--no-deps", *(p[0] for p in pins("conda", arch))
            )
            for spec, digest, _ in pins("conda", arch):
                record = json.loads(Path(temp, f"env/conda-meta/{spec.replace('=', '-')}.json").read_text())
                if record["sha256"] != digest:
                    fail(f"{spec} does not have its pinned checksum; {_AGAIN}")
                shutil.copytree(record["extracted_package_dir"], folder / record["name"], symlinks=True)

    return cached(f"conda-{arch}", [lock("conda", arch)], make)


def _apt(state: Path, arch: str, kind: str = "deb") -> list[str]:
    """apt's options for SUITE, with fresh lists in `state`."""
    codename = platform.freedesktop_os_release().get("VERSION_CODENAME")
    uris = run(
        "apt-get", "indextargets", "--format", "$(REPO_URI)", f"Codename: {codename}", "Origin: Debian"
    )
    if not uris:
        fail("apt knows no source of Debian's packages; run `apt-get update`")
    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    write(state / "sources.list", f"{kind} [signed-by={keyring}] {uris.split()[0]} {SUITE} main\n")
    write(state / "status", "")
    (state / "lists/partial").mkdir(parents=True)
    settings = {
        "Dir::Etc::sourcelist": state / "sources.list",
        "Dir::Etc::sourceparts": "-",
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::Cache": state,
        "APT::Architecture": DEBIAN_ARCH[arch],
        "APT::Architectures": DEBIAN_ARCH[arch],
        "APT::Sandbox::User": "root",
        "Acquire::Retries": 3,
    }
    options = [f"-o{name}={value}" for name, value in settings.items()]
    run("apt-get", *options, "--error-on=any", "update")
    return options


def debian(arch: str) -> Path:
    """A folder into which all of the Debian packages are unpacked."""

    def make(folder: Path) -> None:
        with tempfile.TemporaryDirectory() as temp:
            run(
                "apt-get",
                *_apt(Path(temp), arch),
                "download",
                *(p[0] for p in pins("debian", arch)),
                cwd=temp,
            )
            files = {sha256(file): file for file in Path(temp).glob("*.deb")}
            for spec, digest, _ in pins("debian", arch):
                if digest not in files:
                    fail(f"{spec} does not have its pinned checksum; {_AGAIN}")
                run("dpkg-deb", "--extract", files[digest], folder)

    return cached(f"debian-{arch}", [lock("debian", arch)], make)


def debian_sources() -> Path:
    """A folder with the source packages of all that comes from Debian."""

    def make(folder: Path) -> None:
        wanted = sorted({pin[2] for arch in DEBIAN_ARCH for pin in pins("debian", arch)})
        with tempfile.TemporaryDirectory() as temp:
            options = _apt(Path(temp), "x86_64", "deb-src")
            run("apt-get", *options, "source", "--download-only", "--only-source", *wanted, cwd=folder)

    return cached("sources", [lock("debian", arch) for arch in DEBIAN_ARCH], make)


def _wheels_for(arch: str) -> list[str]:
    target = f"{arch}-manylinux_{GLIBC.replace('.', '_')}"
    return ["--python-version", PYTHON, "--python-platform", target, "--only-binary", ":all:"]


def install_wheels(arch: str, site: Path) -> None:
    options = ["--require-hashes", "--link-mode=copy", "--target", site, *_wheels_for(arch)]
    run("uv", "pip", "install", *options, "-r", LOCKS / "python.txt")


def relock() -> None:
    """Pin the newest versions of everything but the tools."""
    extras = ["--extra=azure", "--extra=crc64", "--extra=gcs"]
    options = [*extras, "--generate-hashes", "--no-header", "--no-annotate", *_wheels_for("x86_64")]
    wheels = run("uv", "pip", "compile", *options, SOURCE / "pyproject.toml", "-", input="tzdata")
    write(LOCKS / "python.txt", wheels.replace(" \\\n   ", ""))
    for arch in DEBIAN_ARCH:
        with tempfile.TemporaryDirectory() as temp:
            names = _CONDA.split()
            plan = _micromamba(arch, Path(temp, "env"), "--dry-run", "--json", f"python={PYTHON}", *names[1:])
            chosen = [p for p in json.loads(plan)["actions"]["LINK"] if p["name"] in names]
            lines = ["{name}={version}={build} {sha256} {license}\n".format(**p) for p in chosen]
            write(lock("conda", arch), "".join(sorted(lines)))
            shown = run("apt-cache", *_apt(Path(temp), arch), "show", "--no-all-versions", *_DEBIAN.split())
            write(lock("debian", arch), "".join(sorted(map(_debian_pin, shown.strip().split("\n\n")))))


def _debian_pin(stanza: str) -> str:
    fields = message_from_string(stanza)
    source, _, version = (fields["Source"] or fields["Package"] or "").rstrip(")").partition(" (")
    source += f"={version or fields['Version']}"
    return f"{fields['Package']}={fields['Version']} {fields['SHA256']} {source}\n"

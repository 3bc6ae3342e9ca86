"""The bundle's folder: the runtime, our wheel, and what goes with them."""

from __future__ import annotations

import shutil
import zipfile
from importlib.metadata import distributions
from pathlib import Path

import inputs
import linking
import wheels
from runtime import CRIU, INTERPRETER, SITE, compile_bytecode, runtime
from workshop import HERE, HOST, SOURCE, VERSION, build_id, link_tree, run, write


def unpack(wheel: Path, arch: str, site: Path) -> None:
    """Unpack our wheel, and check that it deserves its tag."""
    with zipfile.ZipFile(wheel) as archive:
        for member in archive.infolist():
            write(site / member.filename, archive.read(member), member.external_attr >> 16 & 0o755)
    linking.check(linking.binaries(site), arch)


def assemble(arch: str, site: Path, root: Path, host: Path) -> None:
    """Make the bundle in `root`.

    :param site: our unpacked wheel.
    :param host: the bundle for this machine, which writes the man pages; it may be `root`.
    """
    link_tree(runtime(arch), root)
    link_tree(site, root / SITE)
    compile_bytecode(runtime(HOST), root, f"{SITE}/cw_snapshot")
    if arch == HOST:
        run(root / INTERPRETER, "-I", "-B", HERE / "check_python.py")
    (root / "bin").mkdir()
    run(wheels.compiler(arch, root.parent), HERE / "launcher.c", "-o", root / "bin/cw-snapshot")
    run(host / INTERPRETER, "-I", "-B", "-m", "cw_snapshot.cli.shipped", root / "share")
    for name in ("docs", "deploy"):
        shutil.copytree(SOURCE / name, root / name)
    chart = root / "deploy/kubernetes/Chart.yaml"  # `helm list` then shows the build
    write(chart, chart.read_text().replace(f"version: {VERSION}\n", f"version: {VERSION}+{build_id()}\n"))
    for name in ("README.md", "CHANGELOG.md", "LICENSE"):
        shutil.copy(SOURCE / name, root)
    notice = (HERE / "THIRD-PARTY.md").read_text().format(version=VERSION)
    write(root / "THIRD-PARTY.md", notice + "".join(f"| {' | '.join(r)} |\n" for r in _licences(arch, root)))


def _licences(arch: str, root: Path) -> list[tuple[str, str, str, str]]:
    """Copy the licence texts that are not in `root` yet. Returns each part, its origin, licence and text."""
    rows = []
    for spec, _, source in inputs.pins("debian", arch):
        text = f"{CRIU}/usr/share/doc/{spec.partition('=')[0]}/copyright"
        rows.append((spec, f"Debian, source {source}", "by file, see the text", text))
    for spec, _, licence in inputs.pins("conda", arch):
        name = spec.partition("=")[0]
        for texts in ("info/licenses", "share/licenses"):
            if (folder := inputs.conda(arch) / name / texts).exists():
                shutil.copytree(folder, root / "licenses" / name, dirs_exist_ok=True)
        text = (
            f"licenses/{name}" if (root / "licenses" / name).exists() else f"{CRIU}/usr/share/common-licenses"
        )
        rows.append((spec, "conda-forge", licence, text))
    for package in sorted(distributions(path=[str(root / SITE)]), key=lambda p: p.name.lower()):
        fields = package.metadata
        classes = [c.split(" :: ")[-1] for c in fields.get_all("Classifier", []) if c.startswith("License")]
        licence = (
            fields.get("License-Expression") or ", ".join(classes) or fields.get("License") or "see the text"
        )
        if package.name != "cw-snapshot":
            rows.append(
                (f"{package.name}={package.version}", "PyPI", licence.splitlines()[0], f"{SITE}/*.dist-info")
            )
    for name, (licence, _) in wheels.LINKED_IN.items():
        rows.append((name, "linked in by zig", licence, f"{SITE}/cw_snapshot/native/licenses/{name}"))
    return rows

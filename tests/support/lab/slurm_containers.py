"""Gives a `SlurmSite` containers: Apptainer from conda-forge, and a stand-in for pyxis with enroot."""

from __future__ import annotations

import os
import re
import shutil
import stat
from dataclasses import dataclass
from pathlib import Path

from tests.install.roots import run
from tests.support.containers.image import cached
from tests.support.containers.rootless import apptainer
from tests.support.lab.site import PROJECT
from tests.support.lab.slurm_site import SlurmSite

ENROOT_MOUNTS = "/etc/enroot/mounts.d/90-cw-snapshot.fstab"
_STAND_IN = Path(__file__).parents[1] / "pyxis"
_PROGRAMS = "sh bash env true cat cp mv rm ls mkdir sleep id head python3"
_FUSE = os.makedev(10, 229)


@dataclass(frozen=True)
class SiteContainers:
    """Paths that all nodes and users have. The images hold bash, python3, and a file /opt/of-image."""

    sqsh: Path
    """For `srun --container-image`."""
    sif: Path
    folder: Path
    """The image, unpacked."""
    apptainer: Path
    pyxis_line: str
    """The stand-in's line in plugstack.conf."""


def _fill(root: Path) -> None:
    for folder in (
        "usr/bin",
        "usr/lib",
        "usr/lib64",
        "etc",
        "opt",
        "proc",
        "sys",
        "dev",
        "tmp",
        "run",
        "var/tmp",
    ):
        (root / folder).mkdir(parents=True)
    for name in ("bin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    programs = [f"/usr/bin/{name}" for name in _PROGRAMS.split()]
    libraries = {f"/usr{path}" for path in re.findall(r"(/lib\S*) \(", run("ldd", *programs))}
    run("cp", "--dereference", "--parents", *programs, *libraries, "/etc/passwd", "/etc/group", root)
    library = Path(run("/usr/bin/python3", "-c", "import os; print(os.__file__)").strip()).parent
    ignored = shutil.ignore_patterns("test", "config-*", "sitecustomize.py")
    shutil.copytree(library, root / library.relative_to("/"), ignore=ignored)
    (root / "etc/hosts").touch()
    (root / "opt/of-image").write_text("image\n")


def _make_images(folder: Path) -> None:
    tools = apptainer().parent
    _fill(folder / "root")
    run(tools / "mksquashfs", folder / "root", folder / "image.sqsh", "-quiet", "-no-progress", "-noD")
    variables = [f"PATH={tools}:/usr/bin:/usr/sbin", f"APPTAINER_CACHEDIR={folder}/cache"]
    run("env", *variables, "apptainer", "--silent", "build", folder / "image.sif", folder / "root")


def add_containers(site: SlurmSite) -> SiteContainers:
    """Install both on all nodes. Call it once for a site; it outlasts `reset`."""
    images = cached("slurm-images-1", _make_images)
    folder = site.folder / "containers"
    folder.mkdir()
    shutil.copy(_STAND_IN / "enroot", folder)
    (folder / "unsquashfs").symlink_to(apptainer().with_name("unsquashfs"))
    # It finds squashfuse only in PATH, as after `module load`.
    program = folder / "apptainer"
    program.write_text(f'#!/bin/sh\nPATH=$PATH:{apptainer().parent} exec {apptainer()} "$@"\n')
    program.chmod(0o755)
    shutil.copy(_STAND_IN / "plugin.c", folder)
    site.type(f"cc $CFLAGS -shared -fPIC -o {folder}/spank_pyxis.so {folder}/plugin.c")
    # udev lets all users open /dev/fuse. Here that holds only on the site's nodes.
    os.mknod(folder / "fuse", stat.S_IFCHR, _FUSE)
    (folder / "fuse").chmod(0o666)
    for node in site.nodes:
        site.type(f"mount --no-mtab --bind {folder}/fuse /dev/fuse; install -d -m 1777 /var/lib/enroot", node)
        # start-cluster has named the installation. The site's plugin has a copy, which users can reach.
        mounts = site.site.path(node, ENROOT_MOUNTS)
        mounts.write_text(mounts.read_text().replace(f"{PROJECT} ", f"{site.folder}/native "))
    line = f"required {folder}/spank_pyxis.so {folder}/enroot\n"
    site._plugin_line = line + site._plugin_line
    site.plug(True)
    return SiteContainers(images / "image.sqsh", images / "image.sif", images / "root", program, line)

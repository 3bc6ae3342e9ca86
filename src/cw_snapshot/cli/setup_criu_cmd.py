"""`cw-snapshot setup-criu`: give an installation made by pip its criu."""

from __future__ import annotations

import re

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.errors import ExitCode, UsageError
from cw_snapshot.snapshot.criu.binary import find_criu, usable_criu
from cw_snapshot.snapshot.native import bundle_dir


@command(
    "setup-criu",
    ExitCode.REFUSED,
    ExitCode.INTEGRITY,
    meanings={
        ExitCode.OK: "criu has been installed, or was installed already",
        ExitCode.REFUSED: "refused, or the package manager failed; criu was not installed",
        ExitCode.INTEGRITY: "the checksum is wrong, or there is no bundle for this machine; nothing was "
        "installed",
    },
)
@settings_options()
@click.argument("bundle", required=False, type=click.Path(readable=False))
@click.option(
    "--sha256", metavar="HEX", help="BUNDLE's checksum. Default: from the file SHA256SUMS beside BUNDLE."
)
@click.option(
    "--force",
    is_flag=True,
    help="Install cw-snapshot's criu even if the machine already has criu. cw-snapshot then uses its own "
    "criu.",
)
def setup_criu_command(context: CommandContext, bundle: str | None, sha256: str | None, force: bool) -> None:
    """Install criu, unless this machine has criu 4.1 or newer with pycriu. Only pip installations need this.

    criu, nft and ip come from the system's package manager, apt or dnf. If apt has no criu 4.1, as on
    Debian 12 and on Ubuntu 22.04 and 24.04, Debian 13's criu is unpacked into this Python environment, or
    into the folder that CW_SNAPSHOT_CRIU_BUNDLE names. CW_SNAPSHOT_DEBIAN_MIRROR selects Debian's mirror.

    On other systems, or without a network, give BUNDLE: the path or URL of
    cw-snapshot-VERSION-linux-ARCH.tar.zst. Its criu goes into that same folder.

    \b
    cw-snapshot setup-criu
    """
    from cw_snapshot.snapshot.criu.install import install
    from cw_snapshot.snapshot.criu.packages import install_from_packages

    if sha256 is not None and not re.fullmatch(r"[0-9a-fA-F]{64}", sha256):
        raise UsageError(what="--sha256 takes 64 hexadecimal digits")
    if force and not bundle:
        raise UsageError(what="--force needs BUNDLE")
    installed = False
    if not bundle:
        installed = install_from_packages(bundle_dir(), note)
    elif force or usable_criu() is None:
        install(bundle, sha256, bundle_dir())
        installed = True
    criu = find_criu()
    message = f"criu {criu.version_text} is {'now' if installed else 'already'} at {criu.binary}"
    document = {"installed": installed, "criu": str(criu.binary), "criu_version": criu.version_text}
    context.emit("setup-criu", document, lambda: click.echo(f"{message}; `cw-snapshot doctor` checks it"))

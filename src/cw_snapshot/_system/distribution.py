"""Which distribution this package came from: cw-snapshot, or cw-snapshot-torch (packaging/torch)."""

from __future__ import annotations

from pathlib import Path

_PACKAGE = Path(__file__).parents[1]

LIBRARY_ONLY = _PACKAGE.parent.name == "cw_snapshot_torch"
"""Whether the package is the checkpoint library alone, without the command."""


def warn_if_library_is_hidden() -> None:
    """Log a warning if cw-snapshot hides a cw-snapshot-torch of another version. An upgrade of the hidden
    distribution has no effect, and pip does not say so.
    """
    import logging  # late, like the next: every command imports this module
    from importlib import metadata

    if LIBRARY_ONLY:
        return
    try:
        library_version = metadata.version("cw-snapshot-torch")
        full_version = metadata.version("cw-snapshot")
    except metadata.PackageNotFoundError:
        return
    if library_version != full_version:
        logging.getLogger("cw_snapshot").warning(
            "cw-snapshot-torch %s is not used, because cw-snapshot %s is installed too and contains the same "
            "library. Fix: uninstall the distribution that you don't want.",
            library_version,
            full_version,
        )

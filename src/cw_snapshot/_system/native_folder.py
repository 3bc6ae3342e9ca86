"""Where the compiled programs and libraries are installed."""

from __future__ import annotations

import sysconfig
from pathlib import Path

_PACKAGE = Path(__file__).parents[1]


def installed_native_folder() -> Path:
    """Return the folder `native` of this package, wherever pip has put it (`--user`, `--target`). In an
    editable installation the package is the source tree, and the folder is in the environment.
    """
    in_package = _PACKAGE / "native"
    if in_package.is_dir():
        return in_package
    return Path(sysconfig.get_path("platlib"), "cw_snapshot", "native")

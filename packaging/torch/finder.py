"""Finds the package `cw_snapshot` for cw-snapshot-torch, which installs this file as `cw_snapshot.py`.

pip lets two distributions own the same file, and deletes the file with either. So cw-snapshot-torch keeps its
package in a folder of its own, and shares no file with cw-snapshot. A `.pth` file could name that folder too,
but Python ignores such a file after `pip install --target`.
"""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from os.path import isfile
from pathlib import Path


def _load() -> None:
    # The full package wins wherever it is on the path, or its command would get a package without commands.
    folders = [*sys.path, Path(__file__).with_name("cw_snapshot_torch")]
    for file in (Path(folder, "cw_snapshot", "__init__.py").absolute() for folder in folders):
        if isfile(file):  # noqa: PTH113 (Path.is_file raises for a folder that we may not read)
            spec = spec_from_file_location(__name__, file)
            assert spec is not None and spec.loader is not None
            # `import` returns what it finds in sys.modules after this file has run.
            sys.modules[__name__] = module_from_spec(spec)
            spec.loader.exec_module(sys.modules[__name__])
            return
    raise ImportError(f"{folders[-1]} is missing or incomplete. Fix: install cw-snapshot-torch again.")


_load()

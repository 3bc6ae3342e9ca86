"""Every class of error that the product has."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Iterator

from cw_snapshot import cli, coordinator, lab, snapshot, storage, tensors
from cw_snapshot.errors import CwError


def all_errors() -> Iterator[type[CwError]]:
    for package in (cli, coordinator, lab, snapshot, storage, tensors):
        for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
    waiting = list(CwError.__subclasses__())
    while waiting:
        one = waiting.pop()
        waiting += one.__subclasses__()
        if one.__module__.startswith("cw_snapshot"):
            yield one

"""Transparent snapshots of running training jobs (docs/reference/python.md).

    report = cw_snapshot.take("llama", stop=True)
    cw_snapshot.restore(report.snapshot)

The names in `__all__` are the public API. Every submodule is internal and may change in any release.
"""

# Every command imports this file, so it imports nothing: not even `typing`.
TYPE_CHECKING = False

__all__ = [
    "CwError",
    "ExitCode",
    "Finding",
    "Job",
    "Options",
    "RestoreReport",
    "Snapshot",
    "SnapshotNotFoundError",
    "TakeReport",
    "cluster_status",
    "drain",
    "jobs",
    "migrate",
    "recover",
    "restore",
    "run",
    "snapshots",
    "stop",
    "take",
]

# Where each public name is defined. `__getattr__` imports that module when the name is first used.
_NAMES_BY_MODULE = {
    "_calls": (
        "cluster_status",
        "drain",
        "jobs",
        "migrate",
        "recover",
        "restore",
        "run",
        "snapshots",
        "stop",
        "take",
    ),
    "_types": ("Job", "Options", "Snapshot"),
    "coordinator.operations.reports": ("RestoreReport", "TakeReport"),
    "errors": ("CwError", "ExitCode"),
    "snapshot.findings": ("Finding",),
    "storage.errors": ("SnapshotNotFoundError",),
}

if TYPE_CHECKING:
    from cw_snapshot._calls import (
        cluster_status,
        drain,
        jobs,
        migrate,
        recover,
        restore,
        run,
        snapshots,
        stop,
        take,
    )
    from cw_snapshot._types import Job, Options, Snapshot
    from cw_snapshot.coordinator.operations.reports import RestoreReport, TakeReport
    from cw_snapshot.errors import CwError, ExitCode
    from cw_snapshot.snapshot.findings import Finding
    from cw_snapshot.storage.errors import SnapshotNotFoundError
else:  # a type checker that saw __getattr__ would accept any name

    def __getattr__(name: str) -> object:
        from importlib import import_module

        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                if name not in __dir__():
                    raise ImportError(
                        f"cw_snapshot.{name} needs the full distribution, cw-snapshot. This Python has only "
                        "cw-snapshot-torch, which offers cw_snapshot.torch. Fix: install cw-snapshot "
                        "(docs/install.md); it needs Python 3.11 or newer.",
                        name=__name__,
                    )
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        from cw_snapshot._system.distribution import LIBRARY_ONLY

        return [*_NAMES_BY_MODULE["errors"], *_NAMES_BY_MODULE["storage.errors"]] if LIBRARY_ONLY else __all__

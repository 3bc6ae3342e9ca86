"""Pickling a command's result for the socket between the agent and an ordinary user's client, which may be of
different cw-snapshot releases.

The agent sends three pickles of the same result, one after the other:

1. The *portable* one names only classes that every release has. An error becomes a `RemoteError`, a report
   loses its newer fields, and a take's `local` (the report of its only tree) becomes a plain namespace.
2. The second has today's classes, with the fields that they had at commit a357bd17.
3. The *exact* one has today's classes and fields.

Releases before 0.2.0 send and read only the first, and those up to a357bd17 the first two. A client reads
until one fails to load, and uses the last that it has read. So a field that is added after a release needs
another pickle. All name modules as 0.2.0 (commit 56b7c01c) had them.
"""

from __future__ import annotations

import io
import re
from contextlib import suppress
from copy import deepcopy
from dataclasses import MISSING, fields, is_dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

from cw_snapshot.coordinator.protocol.wire.remote_errors import RemoteError, error_document
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.legacy import pickles
from cw_snapshot.legacy.finding_texts import variant_from_words
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.storage.errors import SnapshotNotFoundError

_NEVER_SENT = {"redone_seconds"}
"""Fields of reports that no client reads. They need no further pickle."""
_NEWEST_OF_TAKE = {"caches_keep_saves", "awaits_upload", "gpu_kinds"}
"""Added after c2abaf65. Its client fails on them in the third pickle, and finds all that it knows in the
second.
"""
_NOT_IN_PORTABLE = {
    "TakeReport": {"retries", *_NEWEST_OF_TAKE},
    "RestoreReport": {"start_findings", "later_entries"},
}
"""For each result class, by name: the fields that the first pickle leaves out. The classes have slots, so a
client fails on a field that its release lacks.
"""
_NOT_IN_SECOND = {"TakeReport": _NEWEST_OF_TAKE, "RestoreReport": {"later_entries"}}
"""The same for the second pickle."""
_MOVED = {
    "TreeReport": ("coordinator.node.operations.take_report", "TreeTakeReport"),
    "Collapsing": ("coordinator.node.operations.take_report", "CollapseReport"),
    "Collapse": ("snapshot.cost.collapse", "CollapseResult"),
    "JobFacts": ("snapshot.cost.predict", "TreeSize"),
    "Pace": ("snapshot.cost.predict", "Calibration"),
    "Rates": ("snapshot.cost.predict", "MeasuredRates"),
    "PluginStats": ("snapshot.memory.shadows.journal", "PluginStats"),
    "WriteStats": ("storage.write.stats", "WriteStats"),
}
"""The module and name in 56b7c01c of each class that an older agent's pickled `TakeReport` refers to, by its
old class name.
"""


def dumps(result: object) -> bytes:
    """Pickle a result for a client of any release."""
    stream = io.BytesIO()
    for pickler in (_PortablePickler, _SecondPickler, _ExactPickler):
        pickler(stream).dump(result)
    return stream.getvalue()


def loads(data: bytes, status: int) -> object:
    """Unpickle a result from an agent of any release. Only for data that root wrote.

    :param status: the command's exit status.
    """
    stream = io.BytesIO(data)
    result = _PortableUnpickler(stream).load()
    with suppress(ImportError, AttributeError):  # the agent is older or newer than we are
        while stream.tell() < len(data):
            result = pickles.ReleasedUnpickler(stream).load()
    if isinstance(result, CwError):
        result.exit_code = ExitCode(status)
        result.code = vars(result).get("_code", result.code)
    _fill_defaults(result)
    local = getattr(result, "local", None)
    if isinstance(local, SimpleNamespace):
        _fill_defaults(local.findings)
    return result


class _PortablePickler(pickles.ReleasedPickler):
    """A pickler whose output any release of cw-snapshot can load: it refers only to classes that all releases
    have in the same module.
    """

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, CwError) and type(obj) is not SnapshotNotFoundError:
            create, arguments, state = _as_relayed(obj)
            state["_code"] = state.pop("code")  # a property in old releases
            return create, arguments, state
        if type(obj).__name__ in _NOT_IN_PORTABLE:
            state = _fields_without(obj, _NOT_IN_PORTABLE[type(obj).__name__])
            local = state.get("local")
            if local:
                state["local"] = SimpleNamespace(
                    findings=local.findings, to_json=partial(deepcopy, local.to_json())
                )
            return _reduce_with_state(obj, state)
        return super().reducer_override(obj)


class _SecondPickler(pickles.ReleasedPickler):
    """A pickler that leaves out the fields which were added after a357bd17."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj).__name__ in _NOT_IN_SECOND:
            state = _fields_without(obj, _NOT_IN_SECOND[type(obj).__name__])
            return _reduce_with_state(obj, state)
        return super().reducer_override(obj)


class _ExactPickler(pickles.ReleasedPickler):
    def reducer_override(self, obj: Any) -> Any:
        if type(obj).__name__ == "RestoreReport":
            return _reduce_with_state(obj, _fields_without(obj, set()))
        return super().reducer_override(obj)


def _fields_without(report: Any, left_out: set[str]) -> dict[str, Any]:
    left_out = left_out | _NEVER_SENT
    return {field.name: getattr(report, field.name) for field in fields(report) if field.name not in left_out}


def _reduce_with_state(report: object, state: dict[str, Any]) -> Any:
    # `(None, state)` is pickle's form for the state of a class with slots.
    return object.__new__, (type(report),), (None, state)


class _PortableUnpickler(pickles.ReleasedUnpickler):
    """An unpickler that maps the class names in a pickle from an older agent to today's classes."""

    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(module, name)
        except (ImportError, AttributeError):
            if name in _MOVED:
                released_module, released_class = _MOVED[name]
                return super().find_class(f"cw_snapshot.{released_module}", released_class)
            if not name.endswith("Error"):
                raise
        # We lack this error class, so make a stand-in. Old releases made an error's code from its class name.
        code = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "-", name.removesuffix("Error")).lower()
        return type(name, (CwError,), {"code": code, "__reduce__": _as_relayed})


def _as_relayed(error: CwError) -> Any:
    """Reduce an error to a `RemoteError` with the same fields, for a reader that lacks its class."""
    relayed = RemoteError(error_document(error), "the agent")
    relayed.message = error.message
    return relayed.__reduce__()


def _fill_defaults(value: Any) -> None:
    """Give a dataclass, and those in it, the fields that the sender's release did not have."""
    if isinstance(value, list):
        for member in value:
            _fill_defaults(member)
    if isinstance(value, Finding) and not hasattr(value, "variant"):
        object.__setattr__(value, "variant", variant_from_words(value.code, value.fix))
    if not is_dataclass(value):
        return
    for field in fields(value):
        if not hasattr(value, field.name):
            default = field.default if field.default_factory is MISSING else field.default_factory()
            object.__setattr__(value, field.name, default)
        _fill_defaults(getattr(value, field.name))

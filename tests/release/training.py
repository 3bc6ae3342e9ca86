"""Uses the public `cw_snapshot.torch` of this interpreter, as a training does.

    training.py write FOLDER    saves checkpoints and weights into FOLDER/repository; prints the API's facts
    training.py read FOLDER...  loads all of them and compares them with what was saved; prints the same

It is one program, since importing torch, Lightning and torchtitan takes most of its time.
"""

from __future__ import annotations

import dataclasses
import inspect
import io
import json
import math
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.distributed.checkpoint as dcp

import cw_snapshot.torch
from cw_snapshot.torch import Follower, Publisher, Reader, Writer
from cw_snapshot.torch.lightning import RepositoryCheckpointIO, RepositoryModelParallelStrategy
from cw_snapshot.torch.torchtitan import RepositoryCheckpointManager

STEPS = (100, 200)
VERSIONS = (1, 2, 3)
FILES = {"config.json": b"{}"}
DTYPES = """bool int8 int16 int32 int64 uint8 uint16 uint32 uint64 float16 float32 float64 bfloat16 complex64
complex128 float8_e4m3fn float8_e5m2 float8_e8m0fnu float8_e4m3fnuz float8_e5m2fnuz"""


def call_facts(name: str, function: Any) -> Iterator[str]:
    for position, given in enumerate(inspect.signature(function).parameters.values()):
        if given.kind in (given.VAR_KEYWORD, given.VAR_POSITIONAL):
            yield f"{name} takes any {given.kind.description} argument"
        elif given.name != "self":
            yield f"{name} takes {given.name}"
            if given.kind is given.POSITIONAL_OR_KEYWORD:
                yield f"{name}: argument {position} is {given.name}"
            if given.default is not given.empty:
                yield f"{name}: {given.name} defaults to {given.default!r}"


def class_facts(public: type) -> Iterator[str]:
    """Of our classes only: what the frameworks' base classes offer depends on their versions."""
    ours = [base for base in public.__mro__ if base.__module__.startswith("cw_snapshot")]
    for base in ours:
        yield from (f"is a {one.__name__}" for one in base.__bases__ if one not in (*ours, object))
        annotated = [name for name in inspect.get_annotations(base) if not name.startswith("_")]
        yield from (f"has {name}" for name in annotated)
        if dataclasses.is_dataclass(base):
            for field in dataclasses.fields(base):
                if field.name in annotated and field.default is not dataclasses.MISSING:
                    yield f"{field.name} defaults to {field.default!r}"
        for name, member in vars(base).items():
            constructor = name == "__init__" and not dataclasses.is_dataclass(base)
            if constructor or name in ("__enter__", "__exit__") or not name.startswith("_"):
                yield f"has {name}"
                if inspect.isfunction(member) and name != "__exit__":
                    yield from call_facts(name, member)


def facts_of(public: Any) -> Iterator[str]:
    return call_facts(public.__name__, public) if inspect.isfunction(public) else class_facts(public)


def api() -> dict[str, list[str]]:
    public = [getattr(cw_snapshot.torch, name) for name in cw_snapshot.torch.__all__]
    public += [RepositoryCheckpointIO, RepositoryModelParallelStrategy]
    public += [RepositoryCheckpointManager, RepositoryCheckpointManager.Config]
    return {one.__qualname__: sorted(set(facts_of(one))) for one in public}


def tensor(dtype: str, seed: int, rows: int = 4) -> torch.Tensor:
    """Made by arithmetic: a random generator may give other numbers in another version of torch."""
    data = (torch.arange(rows * 32) * 37 + seed) % (2 if dtype == "bool" else 251)
    return data.to(torch.uint8).reshape(rows, 32).view(getattr(torch, dtype))


def plain_values() -> tuple[Any, ...]:
    """A value of each type that a state may hold. DCP does not look into a tuple."""
    return (
        *(None, True, "text", 7, 1 << 70, 0.25, math.inf, 1 + 2j, b"\0\xff", bytearray(b"ab")),
        *([1, [2]], (3,), {4}, frozenset({5}), range(1, 9, 2), deque([6], 3), {7: "key"}),
        *(OrderedDict(b=1, a=2), Counter("aab"), defaultdict(list, a=[1])),
        *(Namespace(rate=0.5), SimpleNamespace(size=2), Path("/data")),
        *(datetime(2026, 1, 2, tzinfo=UTC), timedelta(1, 2, 3), io.BytesIO(b"file")),
        *(np.arange(6, dtype=np.int16).reshape(2, 3), np.float32(1.5)),
        *(tensor("bfloat16", 1), torch.Size([2, 3]), torch.float16, torch.device("cpu")),
    )


def state(step: int) -> dict[str, Any]:
    model = {dtype: tensor(dtype, step) for dtype in DTYPES.split()}
    model |= {"scalar": torch.tensor(float(step)), "empty": torch.zeros(0, 3)}
    return {"model": model, "step": step, "values": plain_values() if step else ()}


def weights(version: int) -> dict[str, torch.Tensor]:
    """Versions differ in one element, so that they are stored as patches."""
    rows = tensor("bfloat16", 0, rows=256)
    rows[version, 0] = version
    return {"rows": rows, "tied": rows, "count": torch.tensor([version])}


def lightning_checkpoint() -> dict[str, Any]:
    optimizer = {"state": {0: {"exp_avg": tensor("float32", 2)}}, "param_groups": [{"params": [0]}]}
    model = OrderedDict(weight=tensor("float32", 1))
    return {"global_step": 5, "state_dict": model, "optimizer_states": [optimizer], "callbacks": {}}


def comparable(value: Any) -> Any:
    """Return something that is equal only for values of equal types and bits."""
    if isinstance(value, torch.Tensor):
        return value.dtype, value.shape, value.reshape(-1).view(torch.uint8).tolist()
    if isinstance(value, dict):
        inner = {key: comparable(one) for key, one in value.items()}
        return type(value), getattr(value, "default_factory", None), inner
    if isinstance(value, list | tuple):
        return type(value), [*map(comparable, value)]
    return type(value), value.getvalue() if isinstance(value, io.BytesIO) else repr(value)


def write(folder: Path) -> None:
    repository = folder / "repository"
    with Writer(repository, "model.checkpoints") as writer:
        for step in STEPS:
            dcp.save(state(step), storage_writer=writer, checkpoint_id=f"step-{step}", no_dist=True)
    with Publisher(repository, "model.weights", files=FILES) as publisher:
        for version in VERSIONS:
            publisher.publish(weights(version), version=version).result()
    Follower(repository, "model.weights", folder=folder / "replica").stage(VERSIONS[0])
    checkpoints = RepositoryCheckpointIO(repository, "lightning.checkpoints")
    checkpoints.save_checkpoint(lightning_checkpoint(), folder / "step=5.ckpt")
    checkpoints.teardown()


def read(folder: Path) -> None:
    repository = folder / "repository"
    for label, step in {"latest": STEPS[-1], **{f"step-{step}": step for step in STEPS}}.items():
        loaded = state(0)
        reader = Reader(repository, "model.checkpoints")
        dcp.load(loaded, storage_reader=reader, checkpoint_id=label, no_dist=True)
        assert comparable(loaded) == comparable(state(step)), label
    # The folder has the first version, as the release's follower left it.
    for replica in (None, folder / "replica"):
        follower = Follower(repository, "model.weights", folder=replica)
        for version in VERSIONS:
            update = follower.stage(version)
            model = weights(0)
            update.apply(model)
            assert comparable(model) == comparable(weights(version)), version
            assert (follower.version, follower.id) == (version, update.id)
        assert follower.newer() is None
    assert {name: (folder / "replica" / name).read_bytes() for name in FILES} == FILES
    checkpoints = RepositoryCheckpointIO(repository, "lightning.checkpoints")
    for name in (folder / "step=5.ckpt", checkpoints.latest()):
        assert comparable(checkpoints.load_checkpoint(name)) == comparable(lightning_checkpoint()), name


if __name__ == "__main__":
    for argument in sys.argv[2:]:
        {"write": write, "read": read}[sys.argv[1]](Path(argument))
    print(json.dumps(api()))

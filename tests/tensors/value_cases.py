"""Cases of test_checkpoints.py: values whose class a checkpoint names, and tensor subclasses."""

import collections
import contextlib
import dataclasses
import enum
import json
import sys
import types
import typing
from unittest import mock

import torch
import torch.distributed as dist
from checkpoint_cases import NAME, REPOSITORY, assert_same, labels, load, on_ranks, refused, save, save_now
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.tensors.series import Series
from cw_snapshot.torch._subclasses import description_in
from cw_snapshot.torch._values import _TYPES, decode_value, encode_value

calls = []
"""The classes' own methods that have run."""


class Phase(enum.Enum):
    WARM = "warm"
    DECAY = (1, 2.5)

    @classmethod
    def _missing_(cls, value):
        calls.append("_missing_")


class Parts(enum.IntFlag):
    MODEL = 1
    DATA = 4

    @classmethod
    def _missing_(cls, value):
        calls.append("_missing_")
        return super()._missing_(value)


class Point(collections.namedtuple("Point", "x y")):
    __slots__ = ()

    def __new__(cls, x, y):
        calls.append("__new__")
        return super().__new__(cls, x + 1, y)


@dataclasses.dataclass
class Progress:
    step: int
    more: typing.Any = None

    @dataclasses.dataclass(frozen=True, slots=True)
    class Frozen:
        seen: int

    def __post_init__(self):
        calls.append("__post_init__")
        self.step += 1

    def __setstate__(self, state):
        calls.append("__setstate__")

    def __iter__(self):
        calls.append("__iter__")
        return iter(("a", "b"))

    def __hash__(self):
        calls.append("__hash__")
        return 0

    def __index__(self):
        calls.append("__index__")
        return 1


@dataclasses.dataclass
class Closing:
    path: str

    def __del__(self):
        calls.append("__del__")


@dataclasses.dataclass
class Listing(list):
    name: str


class Scaled(torch.Tensor):
    @staticmethod
    def __new__(cls, codes, scale, mode):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale, mode):
        self.codes, self.scale, self.mode = codes, scale, mode

    def __tensor_flatten__(self):
        return ["codes", "scale"], {"mode": self.mode}

    @staticmethod
    def __tensor_unflatten__(inner, context, size, stride):
        raise AssertionError("a load has run the class's code")

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        if operator is torch.ops.aten.is_pinned.default:
            return False
        return cls(operator(args[0].codes, *args[1:]), args[0].scale, args[0].mode)


def scaled(fill, mode=Phase.WARM, blocks=4):
    return Scaled(torch.full((512, 64), fill, dtype=torch.int8), torch.full((blocks,), fill / 2), mode)


def case_enums_named_tuples_and_dataclasses_come_back_without_their_code():
    values = [Phase.DECAY, Parts.MODEL | Parts.DATA, Parts(0), Point(1, b"y"), torch.__version__]
    values += [Progress(1, {Phase.WARM: Progress.Frozen(2), Point(0, 0): {Parts.DATA}})]
    state = {str(at): one for at, one in enumerate(values)}
    assert [encode_value("", one) for one in (*values[:2], *values[3:5], Progress.Frozen(2))] == [
        {"enum": ["value_cases", "Phase", "DECAY", {"tuple": [1, 2.5]}]},
        {"enum": ["value_cases", "Parts", None, 5]},
        {"namedtuple": ["value_cases", "Point", ["x", "y"], [2, {"bytes": "eQ=="}]]},
        {"TorchVersion": str(torch.__version__)},
        {"dataclass": ["value_cases", "Progress.Frozen", [["seen", 2]]]},
    ]
    for way in (save, save_now):
        calls.clear()
        way(state)
        del Parts._value2member_map_[5]  # as in a new process
        assert_same(load(dict.fromkeys(state)), state)
        assert calls == []


def case_a_load_imports_nothing_and_takes_only_the_saved_kind_of_class():
    save_now({"step": 1, "progress": Progress(1)})
    lazy = types.ModuleType("value_cases")
    lazy.__getattr__ = calls.append
    calls.clear()
    for change, what in (
        (mock.patch.dict(sys.modules, value_cases=lazy), "import the module value_cases"),
        (mock.patch.dict(globals(), Progress=Point), "no dataclass"),
        (mock.patch.dict(globals(), Progress=Progress.Frozen), "['seen']"),
        (mock.patch.dict(globals(), Progress=Closing), "__del__"),
    ):
        state = {"step": 0, "progress": None}
        with refused("stored-class", what), change:
            load(state)
        assert state["step"] == 0
    for encoded in (
        {"enum": ["this", "Phase", "WARM", "warm"]},
        {"enum": ["value_cases", "Phase", "COLD", "cold"]},
        {"enum": ["value_cases", "Phase", "WARM", "other"]},
        {"enum": ["value_cases", "Phase", None, 3]},
        {"namedtuple": ["os", "system", ["x"], ["true"]]},
    ):
        with refused("stored-class"):
            decode_value(encoded)
    assert "this" not in sys.modules and calls == []


def case_a_value_that_a_load_could_not_build_is_refused_at_the_save():
    derived = Progress(1)
    derived.total = 2
    for value, what in (
        (dataclasses.make_dataclass("Local", ["x"])(1), "could not find"),
        (derived, "attribute total"),
        (Closing("file"), "__del__"),
        ((Listing("name"),), "built-in"),
        ({Progress(1)}, "as a key"),
    ):
        with refused("unsupported-value", what):
            save({"value": value})


def case_no_stored_value_runs_a_classes_code():
    valid = [encode_value("", one) for one in (Progress(1), Point(1, 2), Phase.WARM, Parts(5))]
    words = [
        "value_cases",
        "Progress",
        "Point",
        "Parts",
        "Phase",
        "Closing",
        "step",
        "more",
        "x",
        "y",
        "WARM",
    ]
    leaves = st.sampled_from([*valid, *valid[:1] * 8, *words, None, 0, 5, -1])
    tags = st.sampled_from([*_TYPES, "subclass"])

    def nested(inner):
        return st.lists(inner, max_size=6) | st.dictionaries(tags, inner, min_size=1, max_size=1)

    def check(encoded):
        calls.clear()
        with contextlib.suppress(ValueError, CwError):
            description_in(encoded) or decode_value(json.loads(json.dumps(encoded)))
        assert calls == [], encoded

    one = valid[0]
    for tag in _TYPES:
        for parts in (
            one,
            [one],
            [[one, 1]],
            [one, one],
            [[], one],
            [None, [[one, 1]]],
            [{"tuple": [one, 1]}],
        ):
            check({tag: parts})
    options = settings(max_examples=150, database=None, deadline=None)
    seed(1)(options(given(st.recursive(leaves, nested, max_leaves=8))(check)))()


def case_a_subclass_is_stored_as_its_inner_tensors():
    for way in (save, save_now):
        original = scaled(3)
        way({"state": {"moment": original}})
        original.codes.zero_()
        found = load({"state": {"moment": scaled(0)}})["state"]["moment"]
        assert_same([found.codes, found.scale], [scaled(3).codes, scaled(3).scale])
    series = Series(REPOSITORY, NAME, EntryKind.CHECKPOINT)
    entry = series.open(series.find("latest"))
    assert list(entry.tensors) == ["state.moment.codes", "state.moment.scale"]
    assert len(json.dumps(entry.metadata)) < 1000
    for other in (scaled(0, Phase.DECAY), scaled(0, blocks=8), torch.zeros(512, 64), None):
        with refused("tensor-mismatch", "state.moment"):
            load({"state": {"moment": other}})
    with refused("unsupported-value", "moment.scale"):
        save_now({"moment": scaled(1), "moment.scale": torch.ones(4)})
    assert len(labels()) == 2


def case_shards_of_an_unknown_subclass_are_refused():
    def work(_):
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        spec = DTensorSpec(mesh, (Shard(0),), TensorMeta(torch.Size((1024, 64)), (64, 1), torch.float32))
        with refused("unsupported-shards", "sharded tensor of the class Scaled"):
            save_now({"moment": DTensor(scaled(1), spec, requires_grad=False)})

    on_ranks(2, work)
    assert labels() == []

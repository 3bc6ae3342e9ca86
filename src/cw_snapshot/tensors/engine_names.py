"""The names under which an inference engine looks for tensors. Pure.

In memory, transformers keeps all experts of a layer in one tensor. It saves a tensor for each expert, and
engines read that form. The saved tensors are consecutive parts of the same bytes. So a replica's file has the
published tensors unchanged, and only its header describes them in the engine's way.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot._system.json_types import TypedDict, checked
from cw_snapshot.storage.documents import parse_object
from cw_snapshot.tensors.layout import NamedShapeJson, Piece, Shape

FILE = ".engine-names.json"
"""Stored among a keyframe's small files. No release writes a file with a leading dot into a folder."""
ADAPTER_CONFIG = "adapter_config.json"
MODEL_CONFIG = "config.json"
_SCHEMA = "cw-snapshot/engine-names/1"
_ADAPTER_PART = re.compile(r"\.(base_layer|lora_(embedding_)?[AB])(\.|$)")
"""Matches the part of a tensor's name that PEFT adds when it wraps a layer."""
_ADAPTER_NAME = re.compile(r"(\.lora_(?:embedding_)?[AB])\.(?!weight$|bias$)[^.]+")
"""Matches `.lora_A.default` and the like. The group leaves out the adapter's own name, here `default`."""

Part = tuple[str, Shape]
"""A tensor as an engine knows it: its name and shape."""


class _SplitTensorJson(NamedShapeJson):
    parts: list[NamedShapeJson]


class _EngineNamesJson(TypedDict):
    schema: str
    tensors: list[_SplitTensorJson]
    unconverted: list[Any]


@dataclass(frozen=True)
class EngineNames:
    """How a model's tensors in memory differ from those that an engine reads."""

    parts: Mapping[Part, Sequence[Part]] = field(default_factory=dict)
    """For each tensor in memory that differs, its parts in the order of their bytes."""
    unconverted: Sequence[str] = ()
    """The tensors whose other form has its bytes in another order. They keep their names."""

    def encode(self) -> bytes:
        tensors: list[_SplitTensorJson] = [
            {**_encode_part(tensor), "parts": list(map(_encode_part, parts))}
            for tensor, parts in self.parts.items()
        ]
        document = _EngineNamesJson(schema=_SCHEMA, tensors=tensors, unconverted=list(self.unconverted))
        return json.dumps(document).encode()

    @classmethod
    def among(cls, files: Mapping[str, bytes]) -> EngineNames:
        """Return what a keyframe's files say. Raises ValueError for anything that `encode` does not write."""
        if FILE not in files:
            return cls()
        document = parse_object(files[FILE])
        if document.get("schema") != _SCHEMA:
            raise ValueError("its table of tensor names for inference engines has a newer format")
        fields = checked(document, _EngineNamesJson, "its table of tensor names")
        parts = {}
        for row in fields["tensors"]:
            name, shape = _parse_part(row)
            tensor_parts = [_parse_part(part) for part in row["parts"]]
            if sum(math.prod(part_shape) for _, part_shape in tensor_parts) != math.prod(shape):
                raise ValueError(f"the parts of {name[:200]!r} do not add up to the whole tensor")
            parts[name, shape] = tensor_parts
        return cls(parts, [str(name) for name in fields["unconverted"]])

    def parts_of(self, tensor: Piece) -> Sequence[Part]:
        return self.parts.get((tensor.name, tensor.shape), [(tensor.name, tensor.shape)])


def is_adapter(files: Iterable[str]) -> bool:
    """Return whether these small files describe an adapter of PEFT, and not a whole model."""
    names = set(files)
    return ADAPTER_CONFIG in names and MODEL_CONFIG not in names


def adapter_names(tensors: Sequence[Piece]) -> EngineNames:
    """Return the names that PEFT saves for a LoRA adapter: in memory they include the adapter's own name."""
    return EngineNames(
        {
            (tensor.name, tensor.shape): [(_ADAPTER_NAME.sub(r"\1", tensor.name), tensor.shape)]
            for tensor in tensors
        }
    )


def unmerged_adapter_name(names: Iterable[str], files: Iterable[str]) -> str | None:
    """Return a tensor's name that shows that a model still contains an adapter, or else None.

    No engine reads such a model.
    """
    only_adapter = MODEL_CONFIG not in set(files)
    for name in names:
        adapter_part = _ADAPTER_PART.search(name)
        if not adapter_part:
            continue
        if not only_adapter:
            return name
        # An adapter alone has no layers of the base model, except that PEFT also saves whole embeddings.
        is_embedding = "embed" in name or "lm_head" in name
        if adapter_part[1] == "base_layer" and not is_embedding:
            return name
    return None


def _encode_part(part: Part) -> NamedShapeJson:
    name, shape = part
    return {"name": name, "shape": list(shape)}


def _parse_part(fields: NamedShapeJson) -> Part:
    return fields["name"], tuple(fields["shape"])

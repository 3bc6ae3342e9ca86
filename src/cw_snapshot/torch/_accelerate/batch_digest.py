"""Checksums of a batch, by which a resume tells whether its loader gives the saved run's data."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch

from cw_snapshot.torch._staging import bytes_of

_MAX_FIELDS = 64
_MAX_ELEMENTS = 1 << 16
"""Of a larger tensor, about this many elements are read, evenly spread. The training waits for that."""

BatchDigest = dict[str, int]
"""A checksum for each field, by a name such as `batch['labels']`."""


class BatchFields:
    """The tensors and texts of a batch, as the loader gave it. Only `digest` reads them, so no step waits."""

    def __init__(self, batch: Any) -> None:
        leaves = islice(_leaves("batch", batch), _MAX_FIELDS)
        self._fields = {name: value for name, value in leaves if _is_readable(value)}
        self._versions = {name: _version(value) for name, value in self._fields.items()}

    def digest(self) -> BatchDigest:
        """Return the checksums of the fields that the training has not changed in place."""
        return {
            name: _checksum(value)
            for name, value in self._fields.items()
            if _version(value) == self._versions[name]
        }

    def differences(self, saved: BatchDigest, *, has_other_noise: bool) -> list[str]:
        """Return the names of the fields that are not as saved.

        :param has_other_noise: whether the loader's random numbers differ from the saved run's. Augmented
            images then differ too, so only labels, tokens and texts count, if the batch has any.
        """
        names = list(saved)
        if has_other_noise:
            names = [name for name in names if _is_discrete(self._fields.get(name))] or names
        digest = self.digest()
        return [name for name in names if digest.get(name) != saved[name]]


def _leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping | list | tuple):
        children = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, child in children:
            yield from _leaves(f"{name}[{key!r}]", child)
    else:
        yield name, value


def _is_readable(value: Any) -> bool:
    if type(value) is not torch.Tensor:
        return type(value) in (str, bytes, int, float)
    is_special = value.is_nested or value.is_quantized or value.is_inference()
    return value.layout is torch.strided and not is_special


def _is_discrete(value: Any) -> bool:
    return not isinstance(value, torch.Tensor) or value.dtype in (torch.int32, torch.int64)


def _version(value: Any) -> int:
    """Return torch's count of the changes in place."""
    return getattr(value, "_version", 0)


def _checksum(value: Any) -> int:
    if not isinstance(value, torch.Tensor):
        return zlib.crc32(repr(value).encode())
    # An odd stride does not stay in the same few columns of rows whose length is a power of two.
    stride = (value.numel() // _MAX_ELEMENTS) | 1
    return zlib.crc32(bytes_of(value.detach().flatten()[::stride].cpu()).data)

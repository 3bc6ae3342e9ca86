"""Checksummed JSON documents, and typed access to JSON from an untrusted source.

A checksummed document is one JSON object in canonical form (ASCII, sorted keys, no spaces) whose `checksum`
field is the BLAKE3 of the other fields in the same form.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from blake3 import blake3


def canonical(document: Mapping[str, Any]) -> bytes:
    """Encode a JSON object in canonical form: ASCII, sorted keys, no spaces.

    :raises ValueError: the object holds a value that JSON can't express, such as NaN.
    """
    try:
        text = json.dumps(document, ensure_ascii=True, sort_keys=True, separators=(",", ":"), allow_nan=False)
    except (TypeError, RecursionError) as error:
        raise ValueError(f"not a JSON object ({error})") from error
    return text.encode("ascii")


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse `data` as a JSON object. Any other input raises ValueError."""
    try:
        document = json.loads(data.decode("utf-8"), parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not JSON ({error})") from error
    if not isinstance(document, dict):
        raise ValueError("it is not a JSON object")
    return document


def encode_with_checksum(document: Mapping[str, Any]) -> bytes:
    """Encode `document` as canonical JSON (ASCII, sorted keys, no spaces), with an added `checksum` field
    that is the hash of the other fields.
    """
    other_fields = {key: value for key, value in document.items() if key != "checksum"}
    return canonical({**other_fields, "checksum": blake3(canonical(other_fields)).hexdigest()})


def verify_checksum(document: Mapping[str, Any], data: bytes) -> None:
    """Raise ValueError unless the JSON text `data` is in canonical form (ASCII, sorted keys, no spaces), and
    its `checksum` field is the hash of its other fields. `document` is `data`, already parsed.
    """
    if encode_with_checksum(document) != data:
        raise ValueError("its checksum does not match its content")


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


class JsonFields:
    """Typed access to the fields of a JSON object; anything unexpected raises ValueError."""

    def __init__(self, document: Any, what: str = "the object") -> None:
        if not isinstance(document, dict):
            raise ValueError(f"{what} is not a JSON object")
        self._document: dict[str, Any] = document

    def _get(self, key: str) -> Any:
        if key not in self._document:
            raise ValueError(f'field "{key}" is missing')
        return self._document[key]

    def has(self, key: str) -> bool:
        return self._document.get(key) is not None

    def text(self, key: str) -> str:
        value = self._get(key)
        if not isinstance(value, str):
            raise ValueError(f'field "{key}" is not a string')
        return value

    def optional_text(self, key: str) -> str | None:
        return None if self._document.get(key) is None else self.text(key)

    def number(self, key: str, *, below: int = 1 << 63) -> int:
        """Return a field that must be an integer from 0 to `below` - 1."""
        value = self._get(key)
        is_integer = isinstance(value, int) and not isinstance(value, bool)
        if not is_integer or not 0 <= value < below:
            raise ValueError(f'field "{key}" is not a number from 0 to {below - 1}')
        return int(value)

    def optional_number(self, key: str) -> int | None:
        return None if self._document.get(key) is None else self.number(key)

    def flag(self, key: str) -> bool:
        value = self._get(key)
        if not isinstance(value, bool):
            raise ValueError(f'field "{key}" is not true or false')
        return value

    def hex(self, key: str, nbytes: int) -> bytes:
        """Return a field that must be exactly `nbytes` bytes in lower-case hexadecimal."""
        return unhex(self.text(key), nbytes)

    def mapping(self, key: str) -> dict[str, Any]:
        value = self._get(key)
        if not isinstance(value, dict):
            raise ValueError(f'field "{key}" is not an object')
        return value

    def fields(self, key: str) -> JsonFields:
        return JsonFields(self.mapping(key))

    def sequence(self, key: str) -> Sequence[Any]:
        value = self._get(key)
        if not isinstance(value, list):
            raise ValueError(f'field "{key}" is not a list')
        return value

    def optional_sequence(self, key: str) -> Sequence[Any]:
        """Return a field that must be a list, or an empty sequence if the field is missing."""
        return () if self._document.get(key) is None else self.sequence(key)


def unhex(text: str, nbytes: int) -> bytes:
    """Decode exactly `nbytes` bytes from lower-case hexadecimal, or raise ValueError."""
    if len(text) != 2 * nbytes or any(digit not in "0123456789abcdef" for digit in text):
        raise ValueError(f'"{text[:80]}" is not {nbytes} bytes in hexadecimal')
    return bytes.fromhex(text)

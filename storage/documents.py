"""Checksummed JSON documents, and parsing JSON from an untrusted source.

A checksummed document is one JSON object in canonical form (ASCII, sorted keys, no spaces) whose `checksum`
field is the BLAKE3 of the other fields in the same form.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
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

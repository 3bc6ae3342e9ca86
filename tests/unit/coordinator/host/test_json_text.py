import json

import pytest

from cw_snapshot.coordinator.host.json_text import indented_json


@pytest.mark.parametrize(
    "value", [[], {}, 1e-7, 1 << 70, 'ü\n"😀', "\udcff", float("nan"), {1: (None, True)}]
)
def test_a_large_document_looks_as_a_small_one(value: object) -> None:
    document = {"padding": "x" * 100_000, "values": [value, {"again": value}]}
    assert indented_json(document) == json.dumps(document, indent=1)

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.coordinator.records.jobs.storage.packing import JobEntry, PackedEntry, pack, unpack

LARGE = {f"10.0.{n >> 8}.{n & 255}": "10.1.0.1" for n in range(3000)}
ENTRY = JobEntry({"record": {"id": "j", "former_addresses": LARGE}}, 7, {"lock": "token"}, 1.5)
JSON = st.recursive(
    st.none() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["record", "former_addresses", "x"]), inner, max_size=2)
    ),
    max_leaves=5,
)


def test_only_a_changed_field_gets_new_parts():
    first = pack(ENTRY, PackedEntry())
    assert len(first.parts) == 1 and len(json.dumps(first.document)) < 400
    assert unpack(first.document, first.parts.__getitem__, PackedEntry()) == first
    same = pack(JobEntry({"record": {"id": "k", "former_addresses": dict(LARGE)}}), first)
    assert same.parts == first.parts
    assert unpack(same.document, pytest.fail, first) == same
    assert not pack(ENTRY, PackedEntry()).parts.keys() & first.parts.keys(), "a dropped name never returns"


def test_a_damaged_part_is_named():
    packed = pack(ENTRY, PackedEntry())
    with pytest.raises(ValueError, match=next(iter(packed.parts))):
        unpack(packed.document, lambda name: "AAAA" + packed.parts[name][4:], PackedEntry())


@given(st.sampled_from(["schema", "epoch", "holders", "changed", "parts", "record", "migration"]), JSON)
def test_a_damaged_document_raises_nothing_else(name, value):
    packed = pack(ENTRY, PackedEntry())
    for before in (packed, PackedEntry()):
        with suppress(ValueError):
            entry = unpack({**packed.document, name: value}, packed.parts.__getitem__, before).entry
            assert all(isinstance(one, dict) for one in entry.documents.values())

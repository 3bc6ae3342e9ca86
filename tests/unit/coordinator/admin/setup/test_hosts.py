from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.admin.setup.hosts import HostAddressError, HostListError, parse_hosts, resolve


def test_names_with_addresses() -> None:
    assert parse_hosts(["n[1-2]=10.0.0.[11-12] n3=n3-ib", "n4=fd00::4,n5=[fd00::5],n1,n6.example."]) == {
        "n1": "10.0.0.11", "n2": "10.0.0.12", "n3": "n3-ib", "n4": "fd00::4", "n5": "fd00::5",
        "n6.example": "",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("n[1-2]=10.0.0.1", "has 2 name"),
        ("n1=10.0.0.1,n1=10.0.0.2", "two addresses"),
        ("n1:7431", "give the port with its own option"),
        ("n1=10.0.0.256", "not an IP address"),
        ("n1=", "not a host name"),
        ("../n1", "not a host name"),
        ("-n1", "not a host name"),
        ("a[1-9000],b[1-9000]", "limit"),
    ],
)
def test_lists_that_are_refused(text: str, why: str) -> None:
    with pytest.raises(HostListError, match=why):
        parse_hosts([text])


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.text("ab012[]-,=.:/ $'\n\u0663", max_size=14))
def test_any_text_gives_an_error_or_names_that_are_safe_in_paths_and_commands(text: str) -> None:
    with suppress(HostListError):
        for name in parse_hosts([text]):
            assert Path(name).name == name and name[0].isalnum() and set(name) <= set("ab0123456789-.")


def test_addresses_that_other_nodes_can_use(monkeypatch: pytest.MonkeyPatch) -> None:
    table = {"both": ["fd00::1", "127.0.1.1", "10.0.0.1"], "own": ["127.0.1.1"]}

    def look_up(host: str, *_: Any, **__: Any) -> list[Any]:
        if host not in table:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in table[host]]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    known = {"kept": "10.0.0.2", "moved": "10.0.0.3"}
    found = resolve({"both": "", "kept": "", "moved": "both"}, known)
    assert found == {"both": "10.0.0.1", "kept": "10.0.0.2", "moved": "10.0.0.1"}
    with pytest.raises(HostAddressError, match="any,own,typo") as raised:
        resolve({"both": "", "own": "", "typo": "", "any": "0.0.0.0"}, {})
    assert "127.0.1.1" in raised.value.evidence[0] and "not known" in raised.value.evidence[1]

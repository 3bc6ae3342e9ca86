"""A witness, with a book and a datagram of the first version: guards outlive upgrades."""

from __future__ import annotations

import hmac
import json
import os
import shutil
import socket
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.node import lease_witness
from cw_snapshot.coordinator.node.lease_witness import LeaseWitness
from cw_snapshot.coordinator.node.serving.datagrams import DatagramServer
from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.records.directory import StateDamagedError, write_json


def signed(text: bytes) -> bytes:
    return text + hmac.digest(b"\xab\xcd", text, "sha256")


REQUEST = signed(b'cw-lease-1?["j", 7, "g", 0, "b", "a", 12.5]')
GRANT = signed(b'cw-lease-1!["j", 7, "g", 0, "b", "a", 12.5]')


@pytest.fixture
def book(tmp_path: Path) -> Path:
    (tmp_path / "leases").mkdir()
    return Path(shutil.copy(Path(__file__).parent / "golden/lease-book-1.json", tmp_path / "leases/j.json"))


def test_a_request_is_granted_once_by_its_witness_until_the_fence(book: Path, tmp_path: Path) -> None:
    assert LeaseWitness("c", tmp_path).renew([REQUEST]) == [None]
    witness = LeaseWitness("a", tmp_path)
    assert witness.renew([GRANT, REQUEST, REQUEST]) == [None, GRANT, None]
    assert witness.renew([REQUEST]) == [None]
    witness.answer({"job": "j", "fence": 7})
    assert LeaseWitness("a", tmp_path).renew([REQUEST]) == [None]


def new_guards(count: int) -> list[bytes]:
    return [signed(b'cw-lease-1?["j", 7, "new%d", %d, "b", "a", 1.0]' % (n, n)) for n in range(count)]


def test_guards_that_wait_together_share_one_write(book: Path, tmp_path: Path) -> None:
    datagrams = DatagramServer(tmp_path, LeaseWitness("a", tmp_path).renew)
    with socket.socket(type=socket.SOCK_DGRAM) as link, socket.socket(type=socket.SOCK_DGRAM) as guards:
        link.bind(("127.0.0.1", 0))
        guards.settimeout(60)
        for request in new_guards(50):
            guards.sendto(request, link.getsockname())
        with patch.object(lease_witness, "write_json", wraps=write_json) as write:
            datagrams.answer_waiting(link)
        assert write.call_count == 1
        assert all(guards.recv(999).startswith(lease_renewals.GRANT) for _ in range(50))
    assert {f"new{n}" for n in range(50)} <= json.loads(book.read_text())["holders"].keys()


def test_with_a_full_disk_only_known_guards_get_grants(book: Path, tmp_path: Path) -> None:
    witness, (known,) = LeaseWitness("a", tmp_path), new_guards(1)
    witness.renew([known])
    with patch.object(lease_witness, "write_json", side_effect=OSError("full")):
        again = signed(known[:-32].replace(b"1.0", b"2.0"))
        assert list(map(bool, witness.renew([new_guards(2)[1], again]))) == [False, True]


@pytest.mark.parametrize("text", ["{", "[]", '{"schema": "cw-snapshot/lease-book/1"}'])
def test_a_damaged_book_is_no_evidence(book: Path, tmp_path: Path, text: str) -> None:
    book.write_text(text)
    witness = LeaseWitness("a", tmp_path)
    with pytest.raises(StateDamagedError):
        witness.answer({"job": "j", "fence": 7})


@pytest.mark.parametrize("renews", [True, False])
def test_only_silent_jobs_are_forgotten(
    book: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renews: bool
) -> None:
    os.utime(book, (0, 0))
    witness, later = LeaseWitness("a", tmp_path), lease_renewals.now() + 86400
    monkeypatch.setattr(lease_renewals, "now", lambda: later)
    if renews:
        witness.renew([REQUEST])
    witness.answer({"job": "other"})
    assert book.exists() == renews


@settings(derandomize=True, deadline=None, max_examples=200)
@given(st.integers(0, len(REQUEST)), st.integers(0, 9), st.binary(max_size=9) | st.just(b"[" * 1100))
def test_no_changed_datagram_passes(at: int, length: int, instead: bytes) -> None:
    datagram = REQUEST[:at] + instead + REQUEST[at + length :]
    assert bool(lease_renewals.verify_renewal(datagram, lease_renewals.ASK, {"j": "abcd"}.get)) == (
        datagram == REQUEST
    )

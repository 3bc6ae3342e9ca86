"""The trees of a group share their claims over real connections, and go on without them."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import timedelta
from random import Random

import pytest

from cw_snapshot.coordinator.dataplane.dedup.member import GroupMember
from cw_snapshot.coordinator.dataplane.dedup.server import CLAIMS, MAX_IDS
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest
from cw_snapshot.storage.interfaces import Claim

GROUP = GroupRequest(tuple(range(8)), "127.0.0.1", b"k" * 32)
_RANDOM = Random(1)  # noqa: S311
IDS = [_RANDOM.randbytes(32) for _ in range(2 * MAX_IDS + 5)]
MINUTE = timedelta(minutes=1)


@pytest.fixture
def first(monkeypatch: pytest.MonkeyPatch) -> Iterator[GroupMember]:
    monkeypatch.setattr(deadlines, "CLAIMS_DIAL", MINUTE)
    with closing(GroupMember(GROUP, 0)) as member:
        yield member


def joined(port: int, tree: int = 1, group: GroupRequest = GROUP) -> closing[GroupMember]:
    member = GroupMember(group, tree)
    member.connect(port)
    member.wait_until_connected()
    return closing(member)


def stored(member: GroupMember, ids: Sequence[bytes]) -> list[bytes]:
    return [one for one, claim in zip(ids, member.claim(ids), strict=True) if claim is Claim.YOURS]


def test_eight_replicas_are_stored_once(first: GroupMember) -> None:
    """Each tree asks from several threads, and has some chunks twice."""
    with ExitStack() as stack, ThreadPoolExecutor(24) as pool:
        members = [first, *(stack.enter_context(joined(first.port, tree)) for tree in range(1, 8))]
        calls = [(member, IDS[at : at + 80]) for at in range(0, len(IDS), 64) for member in members]
        times = Counter(one for ids in pool.map(lambda call: stored(*call), calls) for one in ids)
        assert times == Counter(IDS)
        assert [member.trouble for member in members] == [""] * 8
        assert len({member.sample.hex() for member in members}) == 1


def test_a_claim_larger_than_a_frame(first: GroupMember) -> None:
    first.claim(IDS[::3])
    with joined(first.port) as member:
        assert stored(member, IDS) == [one for at, one in enumerate(IDS) if at % 3]


def test_another_key_is_refused_and_claims_nothing(first: GroupMember) -> None:
    with joined(first.port, group=replace(GROUP, key=b"x" * 32)) as member:
        assert stored(member, IDS[:9] * 2) == IDS[:9]
        assert "no connection" in member.trouble
    assert stored(first, IDS[:9]) == IDS[:9]


def test_a_partial_id_ends_the_connection(first: GroupMember) -> None:
    with socket.create_connection((GROUP.host, first.port)) as link:
        sealed = EncryptedConnection(link, GROUP.key, MAX_IDS, MINUTE, dialled=True)
        sealed.send(CLAIMS, IDS[0] + b"x")
        with pytest.raises(ConnectionError):
            sealed.receive()
    assert stored(first, IDS[:1]) == IDS[:1]


@pytest.mark.parametrize("ending", ["closes", "hangs"])
def test_chunks_whose_answer_is_lost_are_stored(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "CLAIMS_DIAL", MINUTE)
    monkeypatch.setattr(deadlines, "CLAIMS_ANSWER", timedelta(seconds=0.05))
    with socket.create_server((GROUP.host, 0)) as listener, closing(GroupMember(GROUP, 1)) as member:
        member.connect(listener.getsockname()[1])
        with listener.accept()[0] as link:
            EncryptedConnection(link, GROUP.key, 1 << 20, MINUTE)
            member.wait_until_connected()
            if ending == "closes":
                link.close()
            assert stored(member, IDS[:5]) == IDS[:5]
            assert stored(member, IDS[:9]) == IDS[5:9]
            assert "broke" in member.trouble


def test_a_claim_does_not_wait_for_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may come in the pause. Here the listener never answers."""
    monkeypatch.setattr(deadlines, "CLAIMS_DIAL", MINUTE)
    with socket.create_server((GROUP.host, 0)) as listener, closing(GroupMember(GROUP, 1)) as member:
        member.connect(listener.getsockname()[1])
        with listener.accept()[0]:
            assert stored(member, IDS[:5]) == IDS[:5]
            assert not member.trouble
        member.wait_until_connected()


def test_a_tree_alone_opens_no_port() -> None:
    member = GroupMember(replace(GROUP, trees=(8,)), 8)
    assert (member.port, stored(member, IDS[:3] * 2), member.trouble) == (0, IDS[:3], "")

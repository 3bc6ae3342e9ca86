"""A criu that dies, or must be killed, while it gives up: once it could attach, the job may be harmed."""

from __future__ import annotations

import socket
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot._system.launcher import HelperMode, HelperProcess
from cw_snapshot.snapshot.criu.binary import rpc
from cw_snapshot.snapshot.criu.session import CriuDiedError, CriuSession, CriuTimeoutError
from cw_snapshot.snapshot.take.dump_session import DumpSession

SHORT = timedelta(milliseconds=50)


@pytest.mark.parametrize("may_attach", [True, False])
@pytest.mark.parametrize("dies", [True, False])
def test_giving_up_fails(tmp_path: Path, dies: bool, may_attach: bool) -> None:
    process = HelperProcess("criu", ["sleep", "1000"], HelperMode.SESSION)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        session = CriuSession(ours, what="dump the job", log=tmp_path / "log", process=process)
        with socket.socket(socket.AF_UNIX) as hold:
            dump = DumpSession(session, hold)
            if may_attach:
                with pytest.raises(CriuTimeoutError):
                    dump.freeze(SHORT)
            if dies:
                theirs.close()
            with pytest.raises(CriuDiedError) if may_attach else nullcontext() as caught:
                dump.abort(SHORT, lambda: None)
        assert caught is None or caught.value.exit_code == 10
        assert session.died
        assert process.wait(10) == -9
    finally:
        process.end()
        ours.close()
        theirs.close()


@pytest.mark.parametrize("unread", [False, True])
def test_giving_up_before_criu_asks(tmp_path: Path, unread: bool) -> None:
    """We were interrupted while it worked: it takes our first answer for that to its next question, and has
    ended when we answer that one."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours:
        messages = rpc()
        question = messages.criu_resp(type=messages.NOTIFY, success=True)
        question.notify.script = "pre-dump"
        if unread:
            ours.send(b"our second answer")
        theirs.send(question.SerializeToString())
        theirs.send(messages.criu_resp(type=messages.DUMP, success=False).SerializeToString())
        theirs.close()
        session = CriuSession(ours, what="dump the job", log=tmp_path / "log")
        session.abort(timedelta(seconds=10))
        assert not session.died

"""A criu that dies, or must be killed, while it gives up: the report says that the job may be harmed."""

from __future__ import annotations

import socket
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.criu.binary import rpc
from cw_snapshot.snapshot.criu.session import CriuDiedError, CriuSession
from cw_snapshot.snapshot.take.dump_session import DumpSession

SHORT = timedelta(milliseconds=50)


@pytest.mark.parametrize("dies", [True, False])
def test_giving_up_fails(tmp_path: Path, dies: bool) -> None:
    process = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        session = CriuSession(ours, what="dump the job", log=tmp_path / "log", process=process)
        if dies:
            theirs.close()
        with socket.socket(socket.AF_UNIX) as hold, pytest.raises(CriuDiedError) as caught:
            dump = DumpSession(session, hold)
            dump._may_have_attached = True  # as after `freeze`
            dump.abort(SHORT, lambda: None)
        assert caught.value.exit_code == 10
        assert session.died
        assert process.wait(10) == -9
    finally:
        process.kill()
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

"""Children of a job come and go: whatever looks at a running process copes with its end."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.files import contents as carried_files
from cw_snapshot.snapshot.images.metadata import describe
from cw_snapshot.snapshot.kernel import process_info, procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.kernel.tree import Tree, TreeProcess
from cw_snapshot.snapshot.memory.shadows import vm_flags
from cw_snapshot.snapshot.preflight.job import isolation_findings
from cw_snapshot.snapshot.preflight.job import job_checks as preflight
from cw_snapshot.snapshot.preflight.prediction import tree_size
from tests.support.engine import eventually


class Child:
    """A process that waits for its end."""

    def __init__(self) -> None:
        self.pid = os.fork()
        if not self.pid:
            signal.pause()
            os._exit(0)

    def become_zombie(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)

    def vanish(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


@pytest.fixture
def child() -> Iterator[Child]:
    made = Child()
    yield made
    with suppress(ChildProcessError, ProcessLookupError):
        os.kill(made.pid, signal.SIGKILL)
        os.waitpid(made.pid, 0)


@pytest.mark.parametrize("end", [Child.become_zombie, Child.vanish])
@pytest.mark.parametrize(
    "look",
    [
        Pagemap,
        procfs.vm_flags,
        procfs.mappings,
        procfs.descriptors,
        procfs.thread_states,
        vm_flags.inspect_mappings,
        lambda pid: describe.process_metadata(TreeProcess(pid, pid)),
        lambda pid: carried_files.writable_tmpfs_files(pid, [], []),
    ],
)
def test_what_looks_says_that_it_has_ended(
    child: Child, end: Callable[[Child], None], look: Callable[[int], object]
) -> None:
    end(child)
    # EACCES: its links, once it has given up its descriptors.
    with suppress(procfs.ProcessGoneError, PermissionError):
        look(child.pid)


@pytest.mark.parametrize("end", [Child.become_zombie, Child.vanish])
def test_preflight_and_prediction_leave_it_out(child: Child, end: Callable[[Child], None]) -> None:
    root, member = TreeProcess(os.getpid(), os.getpid()), TreeProcess(child.pid, child.pid)
    tree = Tree(root, (root, member))
    facts = process_info.gather(tree)
    assert [one.member for one in facts] == [root, member]
    end(child)
    old_criu = Criu(binary=Path("criu"), version=(4, 1), pycriu=Path("pycriu"))
    for one in facts:
        list(preflight._check_process(one, old_criu))
    assert list(isolation_findings.findings(tree)) is not None
    assert [one.member for one in process_info.gather(tree)] in ([root], [root, member])
    assert tree_size.read(tree).processes >= 1


def test_one_whose_last_thread_is_still_exiting_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its main thread is a zombie meanwhile, as after pthread_exit."""
    monkeypatch.setattr(preflight, "_EXIT_TIMEOUT", timedelta(seconds=60))
    text = """import ctypes, os, threading, time
threading.Thread(target=lambda: (os.read(0, 1), time.sleep(0.3), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(0)"""
    with subprocess.Popen([sys.executable, "-IS", "-c", text], stdin=subprocess.PIPE) as exiting:
        eventually("its main thread has ended", lambda: procfs.read_stat(exiting.pid).state == "Z")
        assert exiting.stdin
        exiting.stdin.close()
        member = TreeProcess(exiting.pid, exiting.pid)
        assert not list(preflight._check_main_threads(Tree(member, (member,))))

"""Readings of /proc, on our own process and on hostile names."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from tests.support.engine import eventually


def test_stat_with_a_name_that_looks_like_stat() -> None:
    text = "12 (a) R 1 (b)) S 7 8 9 0 0 0 0 0 0 0 0 0 0 0 0 0 1 0 4711 0 0 0 0 0 0 0 0 0 65536 0"
    stat = procfs._parse_stat(text)
    assert (stat.pid, stat.comm, stat.state, stat.ppid, stat.session) == (12, "a) R 1 (b)", "S", 7, 9)
    assert (stat.starttime, stat.blocked) == (4711, 65536)


def test_a_socket_that_the_kernel_lists_twice_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    row = "{}: 0100007F:1F90 0100007F:{} 01 00000000:0000000{} 00:00000000 00000000 0 0 {} 1\n"
    rows = [(0, "A001", 0, 7), (1, "A002", 0, 0), (2, "A003", 0, 0), (3, "A001", 5, 7)]
    (tmp_path / "1/net").mkdir(parents=True)
    (tmp_path / "1/net/tcp").write_text("sl local_address\n" + "".join(row.format(*one) for one in rows))
    monkeypatch.setattr(procfs, "PROC", tmp_path)
    assert [words[2][-4:] for words in procfs.socket_rows(1, "tcp")] == ["A001", "A002", "A003"]


def test_our_ancestors() -> None:
    found = list(procfs.ancestors(os.getpid()))
    assert found[0] == os.getppid()
    assert os.getpid() not in found


def test_mapping_lines() -> None:
    line = "7f00-7f10 rw-p 00001000 fe:01 42                         /tmp/a file (deleted)"
    mapping = procfs._parse_mapping(line)
    assert mapping is not None
    assert (mapping.start, mapping.size, mapping.private) == (0x7F00, 0x10, True)
    assert mapping.name == "/tmp/a file (deleted)"
    assert procfs._parse_mapping("Size:                  4 kB") is None


def test_ourselves() -> None:
    pid = os.getpid()
    assert procfs.read_stat(pid).ppid == os.getppid()
    assert pid in procfs.thread_ids(pid)
    assert procfs.ns_pid(pid) > 0
    spans = {(m.start, m.end) for m in procfs.mappings(pid)}
    assert len(spans & set(procfs.vm_flags(pid))) > 20
    assert any(d.fd == 0 for d in procfs.descriptors(pid))
    assert procfs.meminfo()["MemTotal"] > 1 << 28


def test_children_of_other_threads_are_found() -> None:
    code = (
        "import subprocess, threading, time\n"
        "threading.Thread(target=lambda: subprocess.run(['sleep', '60'])).start()\n"
        "time.sleep(60)"
    )
    process = subprocess.Popen([sys.executable, "-c", code])
    try:
        (child,) = eventually(
            "its thread has a child",
            lambda: [c for c in procfs.children(process.pid) if procfs.read_stat(c).comm == "sleep"],
        )
        os.kill(child, 9)
    finally:
        process.kill()
        process.wait()


def test_a_process_that_is_gone() -> None:
    process = subprocess.Popen(["true"])
    process.wait()
    for reading in (procfs.read_stat, procfs.thread_ids, procfs.status, procfs.mappings, procfs.descriptors):
        with pytest.raises(ProcessGoneError):
            reading(process.pid)

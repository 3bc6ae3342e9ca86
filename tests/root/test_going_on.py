"""A take gives back huge pages, and a restore brings back some odd state."""

from __future__ import annotations

import sys

import pytest

from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.preflight import restorability
from tests.support.engine import Engine, eventually
from tests.support.take_here import after, take_here

pytestmark = pytest.mark.root
MIB = 1 << 20


def start(engine: Engine, program: str) -> int:
    engine.job("job", [sys.executable, "-u", "-c", program])
    eventually("it is ready", lambda: engine.log("job"))
    return engine.root("job")


HUGE = """
import ctypes, mmap, time
area = mmap.mmap(-1, 66 << 20, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
start = ctypes.addressof(ctypes.c_char.from_buffer(area))
area[::4096] = bytes([1]) * (len(area) // 4096)
area.madvise(25, -start % (2 << 20), 64 << 20)  # MADV_COLLAPSE, which khugepaged does not repeat
while True:
    area[::1 << 20] = bytes(66)
    print("written")
    time.sleep(0.02)
"""


def test_huge_pages_that_the_job_writes_in_a_take_come_back(engine, monkeypatch):
    root = start(engine, HUGE)
    assert procfs.anonymous_huge_bytes(root) >= 64 * MIB
    after(
        monkeypatch,
        "go",
        lambda: eventually("they split", lambda: procfs.anonymous_huge_bytes(root) < MIB * 8),
    )
    take_here(engine, "job")
    eventually("they are back", lambda: procfs.anonymous_huge_bytes(root) >= 64 * MIB)


ODD_STATE = """
import ctypes, mmap, struct, threading, time
libc = ctypes.CDLL(None)
def make_timer():  # SIGURG, with SIGEV_THREAD_ID
    event = struct.pack("Qiii44x", 0, 23, 4, threading.get_native_id())
    assert libc.timer_create(1, event, ctypes.byref(ctypes.c_void_p())) == 0
thread = threading.Thread(target=make_timer); thread.start(); thread.join()
unforked = [mmap.mmap(-1, 8192, mmap.MAP_PRIVATE, mmap.PROT_WRITE) for _ in range(16)]
for mapping in unforked: mapping.madvise(mmap.MADV_DONTFORK); mapping[0] = 1
while True:
    print(sum(" dc " in line for line in open("/proc/self/smaps")))
    time.sleep(0.1)
"""


def test_an_ended_threads_timer_and_dontfork_are_restored(engine):
    start(engine, ODD_STATE)
    engine.take("job", "--stop")
    engine.restore("latest:job")
    (unforked_count,) = set(engine.wait_lines("job", 3))
    assert int(unforked_count) > 0


FREELY_BOUND = """
import socket, time
listener = socket.socket()
listener.setsockopt(socket.SOL_IP, 15, 1)  # IP_FREEBIND
listener.bind(("192.0.2.77", 0)); listener.listen()
print("on"); time.sleep(600)
"""


def test_stop_spares_a_job_that_has_bound_a_foreign_address(engine):
    start(engine, FREELY_BOUND)
    done = engine.run("take", "job", "--stop", "--json")
    assert done.json["code"] == "not-ended"
    assert "192.0.2.77" in done.json["evidence"][0]


def test_a_kernel_that_cannot_restore_is_found_by_the_take(engine, monkeypatch):
    refused = Finding("forced-writes", Severity.REFUSAL, "the kernel refuses forced writes")
    monkeypatch.setattr(restorability, "check_forced_writes", lambda: refused)
    engine.counter()
    findings = take_here(engine, "counter").to_json()["findings"]
    assert ("not-restorable", refused.what) in [(finding["code"], finding["what"]) for finding in findings]


STOPPED_CHILD = """
import os, signal, subprocess, time
child = subprocess.Popen(["sleep", "600"])
child.send_signal(signal.SIGSTOP)
os.waitpid(child.pid, os.WUNTRACED)
time.sleep(0.2)
signals = []
signal.signal(signal.SIGCHLD, lambda *_: signals.append(1))
while True:
    print(len(signals), open(f"/proc/{child.pid}/stat").read().split()[2])
    time.sleep(0.1)
"""


def test_a_restore_sends_no_sigchld_for_a_child_that_was_stopped_already(engine):
    start(engine, STOPPED_CHILD)
    engine.take("job", "--stop")
    lines_before = len(engine.log("job"))
    engine.restore("latest:job")
    assert set(engine.wait_lines("job", lines_before + 3)) == {"0 T"}

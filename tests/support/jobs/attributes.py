"""What a process inherits, by system calls of its own. Needs only the system's Python.

attributes.py agent|caller COMMAND...   set odd values, and execute COMMAND
attributes.py once|again                print the values, once or for ever
"""

import ctypes
import json
import os
import resource
import signal
import sys
import time
from pathlib import Path

LIBC = ctypes.CDLL(None)
ADD_KEY, KEYCTL, IOPRIO_SET = (217, 219, 30) if os.uname().machine == "aarch64" else (248, 250, 251)
SESSION, GET_ID, JOIN, DESCRIBE, SEARCH = -3, 0, 1, 6, 10
FILES = ("oom_score_adj", "coredump_filter", "timerslack_ns", "loginuid")
STATUS = ("Uid", "Gid", "Groups", "Umask", "SigIgn", "SigBlk", "CapBnd", "THP_enabled", "Cpus_allowed")


def add_key(name: str) -> None:
    assert LIBC.syscall(ADD_KEY, b"user", name.encode(), b"x", ctypes.c_size_t(1), SESSION) > 0


def change(role: str) -> None:
    agent = role == "agent"
    assert LIBC.syscall(KEYCTL, JOIN, None) > 0
    add_key(role)
    for name, value in zip(FILES, (300, 7, 70_000, 4242) if agent else (200, 3, 60_000, 4343), strict=True):
        Path("/proc/self", name).write_text(str(value))
    assert not LIBC.syscall(IOPRIO_SET, 1, 0, 2 << 13 | (6 if agent else 5))
    os.nice(2 if agent else 1)
    os.umask(0o002 if agent else 0o027)
    signal.signal(signal.SIGUSR1 if agent else signal.SIGUSR2, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_MSGQUEUE, (9000, 9000) if agent else (1000, 2000))
    if agent:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGWINCH})
        LIBC.personality(0x40000)  # ADDR_NO_RANDOMIZE
        assert not LIBC.prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE
        assert not LIBC.prctl(28, 4, 0, 0, 0)  # PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP
        os.dup2(os.open(os.devnull, os.O_RDONLY), 77)
        os.environ |= dict.fromkeys(("INVOCATION_ID", "NOTIFY_SOCKET", "KRB5CCNAME"), "/the/agents")
    else:
        assert not LIBC.prctl(24, 22, 0, 0, 0)  # PR_CAPBSET_DROP, CAP_SYS_BOOT


def look() -> dict[str, object]:
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    text = ctypes.create_string_buffer(200)
    LIBC.syscall(KEYCTL, DESCRIBE, SESSION, text, ctypes.c_size_t(len(text)))
    names = ("agent", "caller", "job")
    return {
        **{name: status[name].strip() for name in STATUS},
        **{name: Path("/proc/self", name).read_text().strip() for name in (*FILES, "personality", "limits")},
        "io_priority": LIBC.syscall(IOPRIO_SET + 1, 1, 0),
        "scheduler": [os.sched_getscheduler(0), os.nice(0)],
        "securebits": LIBC.prctl(27, 0, 0, 0, 0),
        "descriptor": Path("/proc/self/fd/77").exists(),
        "variables": sorted(name for name, value in os.environ.items() if value == "/the/agents"),
        "capabilities": [int(status[f"Cap{name}"], 16) for name in ("Inh", "Prm", "Amb")],
        "keyring": LIBC.syscall(KEYCTL, GET_ID, SESSION, 0),
        "keyring_owner": text.value.decode().split(";")[1:2],
        "keys": [n for n in names if LIBC.syscall(KEYCTL, SEARCH, SESSION, b"user", n.encode(), 0) > 0],
    }


if __name__ == "__main__":
    if sys.argv[1] in ("agent", "caller"):
        change(sys.argv[1])
        os.execvp(sys.argv[2], sys.argv[2:])
    print(json.dumps(look()), flush=True)
    if sys.argv[1] == "again":
        add_key("job")
        while True:
            time.sleep(0.1)
            print(json.dumps(look()), flush=True)

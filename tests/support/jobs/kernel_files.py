"""Holds files of /proc and /sys. For each SIGUSR1 it prints what each descriptor leads to and reads.

Arguments: paths to hold, with `+` in front for writing.
"""

import errno
import json
import os
import signal
import sys
import threading
import time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
held = {path: os.open(path.lstrip("+"), os.O_RDWR * path.startswith("+")) for path in sys.argv[1:]}


def hold(name, path):
    held[name] = os.open(path, os.O_RDONLY)


def sleeper():
    hold("thread", "/proc/thread-self/stat")
    hold("thread by id", f"/proc/{threading.get_native_id()}/status")
    ready.set()
    time.sleep(999)


def look(fd):
    try:
        text = os.pread(fd, 200, 0).decode(errors="replace")
    except OSError as error:
        text = errno.errorcode[error.errno]
    return {"link": os.readlink(f"/proc/self/fd/{fd}"), "text": text, "inherited": os.get_inheritable(fd)}


ready = threading.Event()
threading.Thread(target=sleeper, daemon=True).start()
ready.wait()
short = threading.Thread(target=hold, args=("ended thread", "/proc/thread-self/stat"))
short.start()
while "ended thread" not in held or os.access(f"/proc/self/task/{short.native_id}", os.F_OK):
    time.sleep(0.01)
if not (child := os.fork()):
    time.sleep(999)
hold("ended process", f"/proc/{child}/task/{child}/status")
hold("its descriptor", f"/proc/{child}/fdinfo/1")
hold("its network", f"/proc/{child}/net/dev")
os.kill(child, signal.SIGKILL)
os.waitpid(child, 0)
hold("descriptor", f"/proc/self/fdinfo/{os.dup2(1, 99)}")
os.set_inheritable(held["thread"], True)
while True:
    print(json.dumps({name: look(fd) for name, fd in held.items()}), flush=True)
    signal.sigwait([signal.SIGUSR1])

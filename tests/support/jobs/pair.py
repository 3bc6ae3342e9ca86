"""Two processes that count together over TCP. The first has a second thread; SIGUSR1 ends it with 7."""

import itertools
import multiprocessing
import os
import signal
import socket
import tempfile
import threading
import time

# What criu has to make by name, or finds in /proc and /dev.
held = [multiprocessing.Lock(), os.open("/proc/self/stat", os.O_RDONLY), os.openpty()]
named = socket.create_server(f"{tempfile.mkdtemp()}/socket", family=socket.AF_UNIX)
listener = socket.create_server(("127.0.0.1", 7000))
near = socket.create_connection(("127.0.0.1", 7000))
far, _ = listener.accept()
if not os.fork():
    near.close()
    while data := far.recv(64):
        far.send(data)
    os._exit(0)
signal.signal(signal.SIGUSR1, lambda *_: os._exit(7))
threading.Thread(target=threading.Event().wait, daemon=True).start()
for n in itertools.count():
    assert os.readlink("/proc/self") == str(os.getpid()) and os.access("/bin/sh", os.X_OK)  # through a link
    near.send(b"%d\n" % n)
    os.write(1, near.recv(64))
    time.sleep(0.05)

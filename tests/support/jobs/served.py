"""A trainer and its server, which count each other's steps: served.py serve|train ADDRESS [FILE]

ADDRESS is a host, or the path of a unix socket. Over TCP, each step has a new connection, as with HTTP
without keep-alive. Both print `ROLE0 RUN STEP`, where RUN is new at each start. The server listens only after
some seconds, and then creates FILE. The trainer fails unless the server is at its own step, and finishes once
the file `train.end` exists. The server fails if its temporary files are another start's.
"""

import itertools
import os
import socket
import sys
import time
from pathlib import Path

role, place, *ready = sys.argv[1:]
is_unix = "/" in place
family = socket.AF_UNIX if is_unix else socket.AF_INET
port = 16000 + int(os.environ["SLURM_JOB_ID"]) % 1000
run = os.urandom(3).hex()


def report(step):
    os.write(1, f"{role}0 {run} {step}\n".encode())


def serve():
    latest, address = f"/tmp/served-{port}-latest", f"/tmp/served-{port}-address"  # as Ray keeps them
    Path(latest).unlink(missing_ok=True)
    Path(latest).symlink_to(f"/tmp/served-{run}")
    Path(f"/tmp/served-{run}").mkdir()
    Path(address).write_text(run)
    time.sleep(float(os.environ.get("LOADS", "4")))
    listener = socket.create_server(place if is_unix else ("", port), family=family)
    for name in ready:
        Path(name).touch()
    report(0)
    steps = itertools.count()
    while True:
        with listener.accept()[0] as client:
            while client.recv(1):  # a probe sends nothing
                assert Path(latest).resolve().name.endswith(run) and Path(address).read_text() == run
                client.sendall(b"%8d" % next(steps))


def train():
    link = None
    for step in itertools.count():
        if link is None:
            link = socket.socket(family)
            link.connect(place if is_unix else (place, port))
        link.sendall(b"s")
        assert int(link.recv(8, socket.MSG_WAITALL)) == step
        link = link if is_unix else link.close()
        report(step)
        if Path("train.end").exists():
            return
        time.sleep(0.2)


serve() if role == "serve" else train()

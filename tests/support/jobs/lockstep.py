"""A training without a model, for any launcher: lockstep.py [OPTIONS] [IGNORED ARGUMENTS]

Its ranks wait for each other at each step, over TCP. Each appends a line `RANK RUN STEP` to the file `steps`,
where RUN is new at each start. They finish once the file `end` exists.
"""

import argparse
import itertools
import mmap
import os
import socket
import time
from contextlib import suppress
from pathlib import Path

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--data", help="a file that it maps, and reads at each step")
parser.add_argument("--reads", type=Path, help="a file that it opens by its name at each step")
parser.add_argument("--port", type=int, help="of rank 0; by default it depends on the Slurm job")
parser.add_argument("--server", help="a host on which it asks a server at each step")
parser.add_argument("--serve", action="store_true", help="be that server")
parser.add_argument("--pmix", action="store_true", help="connect to the PMIx server first")
parser.add_argument("--output", type=Path, default=Path(os.environ.get("OUTPUT", ".")))
options, _ = parser.parse_known_args()

variables = os.environ
rank = int(variables.get("RANK") or variables.get("SLURM_PROCID", 0))
size = int(variables.get("WORLD_SIZE") or variables.get("SLURM_STEP_NUM_TASKS", 1))
port = options.port or 12000 + 2 * (int(variables["SLURM_JOB_ID"]) % 1000)


def connect(host, port):
    for _ in range(600):
        with suppress(OSError):
            return socket.create_connection((host, port))
        time.sleep(0.2)
    raise SystemExit(f"{host} does not answer")


def receive(connection):
    word = connection.recv(1)
    if not word:
        raise SystemExit("a peer has gone")
    return word


def serve():
    client, _ = socket.create_server(("", port + 1)).accept()
    while word := client.recv(1):
        client.sendall(word)


def train():
    if rank:
        peers = [connect(variables.get("MASTER_ADDR", "localhost"), port)]
    else:
        with socket.create_server(("", port)) as listener:
            peers = [listener.accept()[0] for _ in range(1, size)]
        peers += [connect(options.server, port + 1)] if options.server else []
    data = mmap.mmap(os.open(options.data, os.O_RDONLY), 0, prot=mmap.PROT_READ) if options.data else b"x"
    first_byte = data[0]
    run = os.urandom(3).hex()
    for step in itertools.count():
        assert data[0] == first_byte
        if options.reads:
            options.reads.open().close()
        with Path("steps").open("a") as steps:
            steps.write(f"{rank} {run} {step}\n")
        print("step", step, flush=True)
        word = b"e" if Path("end").exists() else b"s"
        for peer in peers:
            peer.sendall(word)
        answers = [receive(peer) for peer in peers]
        if (answers[0] if rank else word) == b"e":
            break
        time.sleep(0.5)
    (options.output / "model").touch()


if options.pmix:
    import ctypes  # only here, because the tests' container image lacks libffi

    if ctypes.CDLL("libpmix.so.2").PMIx_Init(ctypes.create_string_buffer(512), None, 0):
        raise SystemExit("there is no PMIx server")
serve() if options.serve else train()

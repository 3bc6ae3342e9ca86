"""What the mirror costs for each version of a rank's state: the step's stall, and the processor time of the
rank, the sender and the holder. The peers are one `memmove` of as many bytes, and iperf3 on loopback.
"""

from __future__ import annotations

import json
import os
import queue
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from threading import Thread
from typing import Any, NamedTuple

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks.report import Row, against, need_peers
from cw_snapshot.coordinator.node.mirror.link import VersionHolder, VersionSender
from cw_snapshot.coordinator.node.mirror.slots import SlotFiles
from cw_snapshot.same_step.gate.step_gate import PATIENCE_VARIABLE
from cw_snapshot.same_step.mirror.rank_mirror import MIRROR_VARIABLE
from cw_snapshot.same_step.plan import UNWATCHED_STEPS
from cw_snapshot.same_step.slot import VersionStamp

JOB = Path(__file__).absolute().parent / "jobs/mirrored_rank.py"
HOST = "127.0.0.1"
GOAL_STALL = 1.2
GOAL_PROCESSOR = 1.5
_FIRST_VERSIONS = 2
"""They are not measured: the first write of each slot's page costs a fault."""
_VERSION_SECONDS = 60
_CACHED_BYTES = 256 << 10


class MirrorRound(NamedTuple):
    """The seconds of one version, and of its peers."""

    stall: float
    rank_processor: float
    link_processor: float
    link: float
    copy: float
    copy_processor: float
    iperf3_processor: float
    cipher_processor: float


def _step(rank: subprocess.Popen[str], slots: Sequence[Path] = ()) -> Any:
    assert rank.stdin is not None and rank.stdout is not None
    print(*slots, file=rank.stdin, flush=True)
    told = json.loads(rank.stdout.readline() or sys.exit("the rank has failed"))
    if "mirror" not in told["status"]:
        sys.exit(f"the rank has no mirror: {told['status']}")
    return told


def _children_processor() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _iperf3(size: int) -> float:
    """Return the processor seconds of both ends for so many bytes."""
    with socket.create_server((HOST, 0)) as free:
        port = free.getsockname()[1]
    before = _children_processor()
    serve = f"iperf3 --server --one-off --forceflush --bind {HOST} --port {port}"
    with subprocess.Popen(serve.split(), stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None and server.stdout.readline()
            send = f"iperf3 --client {HOST} --port {port} --bytes {size} --length 1M"
            subprocess.run(send.split(), stdout=subprocess.DEVNULL, check=True)
        finally:
            server.kill()
    return _children_processor() - before


def _cipher(size: int) -> float:
    """Return the processor seconds to encrypt and decrypt so many bytes, within the processor's cache."""
    cipher = AESGCM(os.urandom(32))
    nonce = bytes(12)
    plain = bytearray(_CACHED_BYTES)
    sealed = bytearray(cipher.encrypt(nonce, plain, None))
    begun = time.process_time()
    for _ in range(size // _CACHED_BYTES):
        cipher.encrypt_into(nonce, plain, None, sealed)
        cipher.decrypt_into(nonce, sealed, None, plain)
    return time.process_time() - begun


def _measure(count: int) -> tuple[int, list[MirrorRound]]:
    """Return the bytes of a version, and the rounds. This process is the rank's node and its holder."""
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")), "live")
        folder.mkdir()
        channel, ranks_end = map(running.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        rank = subprocess.Popen(
            [sys.executable, JOB, str(ranks_end.fileno()), folder.with_name("store")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            pass_fds=[ranks_end.fileno()],
            env={**os.environ, MIRROR_VARIABLE: "1", PATIENCE_VARIABLE: "600", "GLOO_SOCKET_IFNAME": "lo"},
            process_group=0,
        )
        running.enter_context(rank)
        running.callback(os.killpg, rank.pid, signal.SIGKILL)
        for _ in range(UNWATCHED_STEPS):
            size = _step(rank)["status"]["mirror"]["slot_bytes"]

        files = SlotFiles(folder, budget=4 * size)
        key = os.urandom(32)
        listener = running.enter_context(socket.create_server((HOST, 0)))
        VersionHolder(listener, key, files)
        slots = running.enter_context(files.pair("own", 0, size))
        sender = running.enter_context(VersionSender(listener.getsockname(), key, 0, slots, size))
        held = queue.Queue[VersionStamp]()
        serving = Thread(target=sender.serve, args=[channel, held.put])
        serving.start()
        running.callback(serving.join)
        running.callback(channel.shutdown, socket.SHUT_RDWR)

        source = np.ones(size, np.uint8)
        target = source.copy()
        rounds = []
        for number in range(_FIRST_VERSIONS + count):
            processor = time.process_time()
            told = _step(rank, [] if number else sorted(folder.glob("own-*")))
            clock = time.monotonic()
            if held.get(timeout=_VERSION_SECONDS).step != told["status"]["step"]:
                sys.exit("the holder has not got the last step's version")
            link = time.process_time() - processor, time.monotonic() - clock
            processor = time.process_time()
            clock = time.monotonic()
            target[:] = source
            copy = time.monotonic() - clock, time.process_time() - processor
            if number >= _FIRST_VERSIONS:
                ours = told["seconds"], told["processor"], *link
                rounds.append(MirrorRound(*ours, *copy, _iperf3(size), _cipher(size)))
        return size, rounds


def rows(*, quick: bool) -> Iterator[Row]:
    need_peers("iperf3")
    size, rounds = _measure(3 if quick else 9)
    stall, rank, link, link_seconds, copy, copy_processor, iperf3, cipher = zip(*rounds, strict=True)
    row = against("mirror_stall", stall, copy, unit="s", peer="a copy", most=GOAL_STALL)
    yield replace(row, notes=f"{size / 1e9:.2f} GB")
    ours = [one.rank_processor + one.link_processor for one in rounds]
    theirs = [one.copy_processor + one.iperf3_processor for one in rounds]
    row = against("mirror_processor", ours, theirs, unit="s", peer="a copy and iperf3", most=GOAL_PROCESSOR)
    parts = {"rank": rank, "sender and holder": link, "copy": copy_processor, "iperf3": iperf3}
    yield replace(row, notes=", ".join(f"{name} {median(part):.3f}" for name, part in parts.items()))
    floor = [peers + one.cipher_processor for peers, one in zip(theirs, rounds, strict=True)]
    row = against("mirror_processor_floor", ours, floor, unit="s", peer="those and AES-GCM")
    yield replace(row, notes=f"AES-GCM {median(cipher):.3f}")
    yield Row("mirror_link", size / 1e9 / median(link_seconds), "GB/s")

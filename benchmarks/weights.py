"""The bytes of an update of weights, and the time from its publication until four replicas have checked it.

The peers are the two encodings that RL frameworks use, with our digest, threads and S3 client.
"""

from __future__ import annotations

import io
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import zstandard

from benchmarks.report import Report, Row, against, options_of
from cw_snapshot._system import libc
from cw_snapshot.lab import namespaces
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.tensors.layout import ByteArray, Piece
from cw_snapshot.tensors.patches import digest
from cw_snapshot.tensors.publishing import VersionWriter
from cw_snapshot.tensors.replica import Replica
from cw_snapshot.tensors.series import Series
from cw_snapshot.tensors.streams import THREADS
from tests.support.s3 import servers
from tests.tensors.arrays import repository_in

SPACES = STORE, TRAINER, REPLICAS = [f"cwbench{os.getpid()}-{name}" for name in ("s", "t", "r")]
ADDRESS = "10.0.9.1"
OURS = "cw-snapshot"
Weights = dict[Piece, ByteArray]


class LinkCase(NamedTuple):
    name: str
    megabits: int
    round_trip_ms: int
    goal: float


LINKS = (LinkCase("100 Mbit/s", 100, 20, 0.7), LinkCase("1 Gbit/s", 1000, 2, 1))


def xor_encode(old: ByteArray, new: ByteArray) -> bytes:
    patch = zstandard.ZstdCompressor(1).compress((old ^ new).data)
    old[:] = new
    return patch


def xor_apply(data: ByteArray, patch: bytes) -> None:
    data ^= np.frombuffer(zstandard.ZstdDecompressor().decompress(patch), np.uint8)


def indices_encode(old: ByteArray, new: ByteArray) -> bytes:
    where = np.flatnonzero(old.view(np.uint16) != new.view(np.uint16))
    old.view(np.uint16)[where] = values = new.view(np.uint16)[where]
    return where.astype(np.int32).tobytes() + values.tobytes()


def indices_apply(data: ByteArray, patch: bytes) -> None:
    count = len(patch) // 6
    data.view(np.uint16)[np.frombuffer(patch, np.int32, count)] = np.frombuffer(
        patch, np.uint16, count, 4 * count
    )


PEERS = {
    "XOR + zstd": (xor_encode, xor_apply, 1 / 2),
    "indices + values": (indices_encode, indices_apply, 1 / 3.5),
}


def load(folder: Path, version: int) -> Weights:
    with np.load(folder / f"{version}.npz") as file:
        words = dict(file)
    return {
        Piece.of_whole(k, "bfloat16", one.shape): one.reshape(-1).view(np.uint8) for k, one in words.items()
    }


class Host:
    """The trainer or a replica. It has a copy of the weights for each method."""

    def __init__(self, url: str, name: str, folder: Path) -> None:
        self.series, self.folder = Series(url, name, EntryKind.WEIGHTS), folder
        self.backend = open_backend(url.replace("/ours?", "/peers?"))
        self.writer, self.replica = VersionWriter(self.series), Replica(self.series)
        self.copies = {peer: load(folder, 0) for peer in PEERS}
        self.version, self.weights = 0, Weights()

    def train(self, version: int) -> None:
        self.version, self.weights = version, load(self.folder, version)

    def publish(self, method: str) -> str:
        if method == OURS:
            return self.writer.publish(lambda: self.weights, self.version)

        def encode(piece: Piece) -> bytes:
            patch = PEERS[method][0](self.copies[method][piece], self.weights[piece])
            return digest(self.weights[piece]).encode() + len(patch).to_bytes(4) + patch

        with ThreadPoolExecutor(THREADS) as pool:
            self.backend.put(name := f"updates/{time.time_ns()}", b"".join(pool.map(encode, self.weights)))
        return name

    def size(self, method: str, name: str) -> int:
        """Return all that an update has added to the store."""
        if method != OURS:
            return self.backend.head(name) or 0
        return sum(one.size for one in self.series.repository.backend.list(""))

    def follow(self, method: str, name: str) -> None:
        if method == OURS:
            self.replica.stage(name)
            return

        def apply(data: ByteArray, expected: bytes, patch: bytes) -> None:
            PEERS[method][1](data, patch)
            assert digest(data).encode() == expected

        read, arrays = io.BytesIO(self.backend.get_range(name)).read, self.copies[method].values()
        parts = [(data, read(32), read(int.from_bytes(read(4)))) for data in arrays]
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(lambda part: apply(*part), parts))


def enter(space: str) -> None:
    with open(f"/run/netns/{space}") as file:  # noqa: PTH123
        libc.setns(file.fileno(), 0)


@contextmanager
def host(space: str, *arguments: Any) -> Iterator[Connection]:
    """A process in a namespace, which calls the methods of its `Host` that it is sent."""

    def serve() -> None:
        enter(space)
        own = Host(*arguments)
        while True:
            name, *words = inner.recv()
            inner.send(getattr(own, name)(*words))

    outer, inner = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=serve)
    process.start()
    inner.close()
    try:
        yield outer
    finally:
        process.kill()
        process.join()


def call(hosts: list[Connection], *words: Any) -> Any:
    for one in hosts:
        one.send(words)
    return [one.recv() for one in hosts].pop()


@contextmanager
def links(case: LinkCase, relay: Path) -> Iterator[Callable[[], None]]:
    """The trainer's link to the store, and one that the replicas share. The result limits their rate."""

    def shape() -> None:
        for space, nic in ((TRAINER, "far0"), (STORE, "near1")):
            limit = f"qdisc replace dev {nic} root tbf rate {case.megabits}mbit burst 128kb latency 100ms"
            namespaces.run([*namespaces.command_prefix(space), "tc", *limit.split()])

    with ExitStack() as made:
        for link, space in enumerate((TRAINER, REPLICAS)):
            command = [str(relay), f"near{link}", f"far{link}", str(case.round_trip_ms * 500)]
            process = made.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            made.callback(process.kill)
            assert process.stdout is not None and process.stdout.readline()
            near = [f"link set far{link} netns {space}", f"link set near{link} up"]
            namespaces.batch([*near, f"route add 10.0.{link}.2 dev near{link}"], namespace=STORE)
            far = [f"address add 10.0.{link}.2 dev far{link}", f"link set far{link} up"]
            namespaces.batch([*far, f"route add {ADDRESS} dev far{link}"], namespace=space)
        yield shape


def measure(case: LinkCase, url: str, relay: Path, versions: Path, rounds: int) -> list[Row]:
    seconds: Mapping[str, list[float]] = {method: [] for method in (OURS, *PEERS)}
    sizes: Mapping[str, list[float]] = {method: [] for method in seconds}
    with links(case, relay) as shape, ExitStack() as running:
        arguments = url, f"link{case.megabits}", versions
        trainer = [running.enter_context(host(TRAINER, *arguments))]
        replicas = [running.enter_context(host(REPLICAS, *arguments)) for _ in range(4)]
        call(trainer, "train", 0)
        call(replicas, "follow", OURS, call(trainer, "publish", OURS))
        shape()
        for version in range(1, rounds + 2):
            call(trainer, "train", version)
            before = call(trainer, "size", OURS, "")
            for method in seconds:
                time.sleep(1)  # as between a trainer's steps, TCP forgets its window
                begun = time.perf_counter()
                call(replicas, "follow", method, name := call(trainer, "publish", method))
                if version > 1:  # the first makes the connections
                    seconds[method].append(time.perf_counter() - begun)
                    sizes[method].append(
                        (call(trainer, "size", method, name) - before * (method == OURS)) / 1e6
                    )
    best = min(PEERS, key=lambda peer: np.median(seconds[peer]))
    rows = [
        against(
            f"visible, {case.name}",
            seconds[OURS],
            seconds[peer],
            unit="s",
            peer=peer,
            most=case.goal if peer == best else None,
        )
        for peer in PEERS
    ]
    if case == LINKS[0]:
        rows[:0] = [
            against("update", sizes[OURS], sizes[peer], unit="MB", peer=peer, most=PEERS[peer][2])
            for peer in PEERS
        ]
    return rows


def requests(folder: Path, count: int) -> list[Row]:
    """Count the requests for the first patch of a small tensor and for the last."""
    repository, random = repository_in(folder), np.random.default_rng(0)
    series = Series(repository, "small", EntryKind.WEIGHTS)
    writer, replica, asked = VersionWriter(series, keep_last=20), Replica(series), repository.backend.requests
    data = random.integers(0, 256, 1 << 20, np.uint8)
    counts: dict[str, list[float]] = {"a publish": [], "an update": [], "old versions and keyframes": []}
    for version in range(count + 1):
        data[random.integers(len(data), size=100)] += 1
        piece = Piece.of_whole("w", "uint8", data.shape)
        steps = (lambda: writer.publish(lambda: {piece: data}, version), replica.stage, writer.maintain)  # noqa: B023
        for step, found in zip(steps, counts.values(), strict=True):
            asked.clear()
            step()
            found.append(len(asked))
    firsts = dict(zip(counts, (1, 1, 21), strict=True))
    return [
        against(
            f"requests for {what}, version {count}",
            found[-1:],
            found[firsts[what] :][:1],
            unit="",
            peer=f"version {firsts[what]}",
            most=1,
        )
        for what, found in counts.items()
    ]


def main() -> int:
    parser = options_of(__doc__)
    parser.add_argument("--versions", type=Path, metavar="FOLDER", help="keep the trained weights here")
    options, report = parser.parse_args(), Report("weights")
    rounds, here = 2 if options.quick else 7, Path(__file__).absolute().parent
    os.environ |= servers.KEYS
    with ExitStack() as made:
        folder = Path(made.enter_context(tempfile.TemporaryDirectory()))
        (versions := options.versions or folder).mkdir(exist_ok=True)
        if not (versions / f"{rounds + 1}.npz").exists():
            job = here / "jobs/policy_gradient.py"
            subprocess.run([sys.executable, job, versions, str(rounds + 2)], check=True)
        subprocess.run(["cc", "-O2", "-o", folder / "relay", here / "delay_relay.c"], check=True)
        made.callback(namespaces.delete, SPACES)
        namespaces.batch(f"netns add {name}" for name in SPACES)
        namespaces.batch(["link set lo up", f"address add {ADDRESS} dev lo"], namespace=STORE)
        enter(STORE)
        url = made.enter_context(servers.running(servers.seaweedfs(folder / "s3", ADDRESS))).url("ours")
        Repository.init(open_backend(url))
        for case in LINKS:
            report.rows += measure(case, url, folder / "relay", versions, rounds)
        report.rows += requests(folder, 100 if options.quick else 1000)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())

"""The rate and the cost of a migration's link for pages, from the memory of four ranks into that of four new
processes, against iperf3 on the same four links."""

from __future__ import annotations

import ctypes
import json
import mmap
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.report import Report, Row, arguments, at_most, need_peers
from benchmarks.scale.costs import Cost, measured
from cw_snapshot.coordinator.protocol.page_stream import PagePath, PageStreamReceiver, PageStreamSender
from cw_snapshot.lab import namespaces
from cw_snapshot.snapshot.cost.calibration import cores
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.criu.images import VMA_ANON_PRIVATE, Vma
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.memory.pages import ProcessSink
from cw_snapshot.snapshot.memory.staging.page_staging import PageStaging
from cw_snapshot.snapshot.migration.address_space import PageSet, interleaved
from cw_snapshot.snapshot.migration.batches import BatchDecoder, PageBatch
from cw_snapshot.snapshot.network.netns import network_at

LINKS = RANKS = 4
RANK_BYTES = 256 << 20
GB = RANKS * RANK_BYTES / 1e9
GOAL_RATIO, GOAL_SECONDS_PER_GB = 0.9, 0.5
SOURCE, DESTINATION = (f"cw-page-link-{os.getpid()}-{end}" for end in "sd")
SOURCES = [f"10.0.{link}.1" for link in range(LINKS)]
KEY, PATIENT = os.urandom(32), timedelta(seconds=30)
MEMORY = mmap.mmap(-1, RANK_BYTES, mmap.MAP_PRIVATE)
"""Untouched here; each rank is a fork, and has its own."""
START = ctypes.addressof(ctypes.c_char.from_buffer(MEMORY))
FORK = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class Case:
    name: str
    shaped: bool = False
    delay_ms: int = 0
    huge: bool = True


CASES = (
    Case("4x2gbit", shaped=True),
    Case("4x2gbit_1ms", shaped=True, delay_ms=1),
    Case("unshaped_thp"),
    Case("unshaped", huge=False),
)


@contextmanager
def links(case: Case, relay: Path) -> Iterator[None]:
    """Two network namespaces, joined by four links."""
    with ExitStack() as made:
        made.callback(namespaces.delete, [SOURCE, DESTINATION])
        namespaces.batch(f"netns add {name}" for name in (SOURCE, DESTINATION))
        inside = namespaces.command_prefix(SOURCE)
        for link in range(LINKS):
            if case.delay_ms:
                command = [*inside, str(relay), f"s{link}", f"d{link}", str(case.delay_ms * 1000)]
                process = made.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
                made.callback(process.kill)
                assert process.stdout is not None and process.stdout.readline()
            else:
                namespaces.batch([f"link add s{link} type veth peer name d{link}"], namespace=SOURCE)
            namespaces.batch([f"link set d{link} netns {DESTINATION}"], namespace=SOURCE)
            for space, nic, host in ((SOURCE, f"s{link}", 1), (DESTINATION, f"d{link}", 2)):
                up = [f"address add 10.0.{link}.{host}/24 dev {nic}", f"link set {nic} up"]
                namespaces.batch(up, namespace=space)
            if case.shaped:
                limit = f"qdisc replace dev s{link} root tbf rate 2gbit burst 1mb latency 20ms"
                namespaces.run([*inside, "tc", *limit.split()])
        yield


def iperf3() -> tuple[float, float, float]:
    """Return GB/s over all links, with two connections on each, and each end's processor seconds per GB."""
    with ExitStack() as running:

        def start(space: str, words: str) -> subprocess.Popen[bytes]:
            command = [*namespaces.command_prefix(space), "iperf3", *words.split()]
            process = running.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            running.callback(process.kill)
            return process

        for host in SOURCES:
            server = start(SOURCE, f"--server --one-off --forceflush --bind {host}")
            assert server.stdout is not None and server.stdout.readline()
        clients = [start(DESTINATION, f"--client {host} -R -P 2 -t 1 -l 1M --json") for host in SOURCES]
        ends = [json.loads(client.communicate()[0])["end"] for client in clients]
    rate = sum(end["sum_received"]["bits_per_second"] for end in ends) / 8e9
    source, destination = (
        sum(end["cpu_utilization_percent"][side] for end in ends) / 100 / rate
        for side in ("remote_total", "host_total")
    )
    return rate, source, destination


@contextmanager
def forked(work: Callable[[Connection], None]) -> Iterator[Connection]:
    """Yield a pipe to a process that does `work`."""
    ours, theirs = FORK.Pipe()
    process = FORK.Process(target=work, args=[theirs])
    process.start()
    theirs.close()
    try:
        yield ours
    finally:
        process.kill()
        process.join()


def rank(pipe: Connection, *, huge: bool, filled: bool) -> None:
    MEMORY.madvise(mmap.MADV_HUGEPAGE if huge else mmap.MADV_NOHUGEPAGE)
    noise = os.urandom(4 << 20)
    while filled and MEMORY.tell() < RANK_BYTES:
        MEMORY.write(noise)
    pipe.send(os.getpid())
    pipe.recv()


def source(pipe: Connection, ranks: list[int]) -> None:
    addresses = np.arange(START, START + RANK_BYTES, PAGE_SIZE, np.uint64)
    sets = [PageSet(pid, number, addresses, exclusive=True) for number, pid in enumerate(ranks)]
    with network_at(Path("/run/netns", SOURCE)):
        sender = PageStreamSender(SOURCES[0], KEY, SOURCES[1:])
        pipe.send(sender.ports)
        sender.accept(PATIENT)
        probed = sender.probe()
        pipe.send(None)
        pipe.recv()
        with measured("source", "GB", GB) as cost:
            begun = time.monotonic()
            sender.send(interleaved(sets, lambda *_: None))
            seconds = time.monotonic() - begun
        pipe.send((GB / seconds, probed / 1e9, cost))
        pipe.recv()


def destination(pipe: Connection, ranks: list[int], ports: dict[str, int]) -> None:
    """Write the pages as a migration without a pre-copy does."""
    decoder, staging = BatchDecoder(), PageStaging([], find_criu())
    mapping = Vma(START, START + RANK_BYTES, mmap.PROT_WRITE, mmap.MAP_PRIVATE, VMA_ANON_PRIVATE, 0)
    staging.attach_processes({number: ProcessSink(pid, [mapping]) for number, pid in enumerate(ranks)})

    def take_in(batch: memoryview) -> None:
        pages = decoder.unpack(batch)
        assert isinstance(pages, PageBatch)
        staging.write(pages.ns_pid, pages.pieces)

    with (
        network_at(Path("/run/netns", DESTINATION)),
        closing(PageStreamReceiver(SOURCES[0], take_in, lambda _: None)) as receiver,
    ):
        more = [PagePath(host, ports[host], "", PATIENT) for host in SOURCES[1:]]
        receiver.connect(ports[SOURCES[0]], KEY, PATIENT, more, cores())
        pipe.recv()
        with measured("destination", "GB", GB) as cost:
            pipe.send(None)
            pipe.recv()
        pipe.send(cost)


def move(case: Case) -> tuple[float, float, Cost, Cost]:
    """Return the rate and the rate that the link's probe predicted, in GB/s, and both ends' costs."""
    with ExitStack() as running:

        def ranks(*, filled: bool) -> list[int]:
            started = [
                running.enter_context(forked(lambda pipe: rank(pipe, huge=case.huge, filled=filled)))
                for _ in range(RANKS)
            ]
            return [pipe.recv() for pipe in started]

        old, new = ranks(filled=True), ranks(filled=False)
        sender = running.enter_context(forked(lambda pipe: source(pipe, old)))
        ports = sender.recv()
        receiver = running.enter_context(forked(lambda pipe: destination(pipe, new, ports)))
        sender.recv()  # the probe is over
        # A virtual machine may have returned its free memory to the host, and get it back at the next touch.
        with mmap.mmap(-1, (RANKS + 1) * RANK_BYTES, mmap.MAP_PRIVATE) as memory:
            memory.madvise(mmap.MADV_HUGEPAGE if case.huge else mmap.MADV_NOHUGEPAGE)
            memory[::PAGE_SIZE] = bytes(len(memory) // PAGE_SIZE)
        receiver.send(None)
        sender.send(receiver.recv())  # the destination measures
        rate, probed, cost = sender.recv()
        receiver.send(None)
        return rate, probed, cost, receiver.recv()


def measure(case: Case, rounds: int) -> Iterator[Row]:
    peers, moves = zip(*((iperf3(), move(case)) for _ in range(rounds)), strict=True)
    peer_rates, *peer_costs = zip(*peers, strict=True)
    rates, probed, *costs = zip(*moves, strict=True)
    ratio = median(ours / theirs for ours, theirs in zip(rates, peer_rates, strict=True))
    goal, ok = (f"ratio >= {GOAL_RATIO}", ratio >= GOAL_RATIO) if case.shaped else ("", None)
    notes = f"predicted {median(probed):.3g}"
    yield Row(
        f"rate_{case.name}", median(rates), "GB/s", "iperf3", median(peer_rates), ratio, goal, ok, notes
    )
    for ours, theirs in zip(costs, peer_costs, strict=True):
        notes = f"GIL {median(cost.gil for cost in ours) / GB:.3f}; iperf3 {median(theirs):.2f}"
        seconds = median(cost.cpu for cost in ours) / GB
        name = f"{ours[0].name}_{case.name}"
        yield at_most(name, seconds, unit="s/GB", most=GOAL_SECONDS_PER_GB, notes=notes)


def main() -> int:
    options, report = arguments(__doc__), Report("page_link")
    need_peers("iperf3")
    with measured("nothing", "", 1):  # compiles the GIL's meter once, for all forks
        pass
    with tempfile.TemporaryDirectory() as folder:
        relay = Path(folder, "delay_relay")
        subprocess.run(["cc", "-O2", "-o", relay, Path(__file__).with_name("delay_relay.c")], check=True)
        for case in CASES:
            with links(case, relay):
                report.rows += measure(case, 1 if options.quick else 3)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())

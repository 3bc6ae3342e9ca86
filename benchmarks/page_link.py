"""The rate and the cost of a migration's link for pages, from the memory of four ranks into that of four new
processes, against iperf3 on the same four links. The floor of the cost is iperf3's plus that of each other
step alone."""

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
from dataclasses import dataclass, replace
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks.report import Report, Row, arguments, at_most, need_peers
from benchmarks.scale.costs import Cost, measured
from cw_snapshot.coordinator.dataplane.page_stream import (
    MAX_LANES,
    PagePath,
    PageStreamReceiver,
    PageStreamSender,
    batch_bytes_for,
)
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs, restore_limits
from cw_snapshot.coordinator.protocol.encrypted_connection import frame_buffer
from cw_snapshot.lab import namespaces
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.criu.images import VMA_ANON_PRIVATE, Vma
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory
from cw_snapshot.snapshot.memory.pages import ProcessSink
from cw_snapshot.snapshot.memory.staging.page_staging import PageStaging
from cw_snapshot.snapshot.migration.address_space import PageSet, interleaved
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES
from cw_snapshot.snapshot.migration.target import MigrationTarget
from cw_snapshot.snapshot.network.netns import network_at
from cw_snapshot.snapshot.preflight.prediction.calibration import cores
from cw_snapshot.snapshot.process.attributes.records import ProcessTuning
from cw_snapshot.snapshot.process.attributes.restore import RestoredTuning

LINKS = RANKS = 4
RANK_BYTES = 256 << 20
GB = RANKS * RANK_BYTES / 1e9
GOAL_RATIO, GOAL_SECONDS_PER_GB = 0.9, 0.5
FASTEST = 400e9 / 8
"""The bytes per second that the time under the GIL must allow."""
STEPS = {"source": ("read", "encrypt"), "destination": ("decrypt", "faults", "write")}
SOURCE, DESTINATION = (f"cw-page-link-{os.getpid()}-{end}" for end in "sd")
SOURCES = [f"10.0.{link}.1" for link in range(LINKS)]
KEY, PATIENT = os.urandom(32), timedelta(seconds=30)
MEMORY = mmap.mmap(-1, RANK_BYTES, mmap.MAP_PRIVATE)
"""Untouched here; each rank is a fork, and has its own."""
START = ctypes.addressof(ctypes.c_char.from_buffer(MEMORY))
ADDRESSES = np.arange(START, START + RANK_BYTES, PAGE_SIZE, np.uint64)
FORK = multiprocessing.get_context("fork")


@dataclass(frozen=True)
class Case:
    name: str
    shaped: bool = False
    delay_ms: int = 0
    huge: bool = True
    passes: int = 1
    """How often the memory is sent."""


CASES = (
    Case("4x2gbit", shaped=True),
    Case("4x2gbit_1ms", shaped=True, delay_ms=1),
    Case("unshaped_thp"),
    Case("unshaped", huge=False),
)
FOR_THE_GIL = Case("as_400gbit", passes=12)
"""It has the batches of a link of the rate FASTEST, and is long because the GIL is only sampled."""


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


def start_ranks(running: ExitStack, case: Case, count: int, *, filled: bool) -> list[int]:
    pipes = [
        running.enter_context(forked(lambda pipe: rank(pipe, huge=case.huge, filled=filled)))
        for _ in range(count)
    ]
    return [pipe.recv() for pipe in pipes]


def touch_free_memory(case: Case, size: int) -> None:
    """A virtual machine may have returned its free memory to the host, and get it back at the next touch."""
    with mmap.mmap(-1, size, mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE if case.huge else mmap.MADV_NOHUGEPAGE)
        memory[::PAGE_SIZE] = bytes(len(memory) // PAGE_SIZE)


def steps(case: Case, old: int) -> dict[str, float]:
    """Return the processor seconds per GB of the steps besides the socket, each alone, in one thread, and
    with buffers that stay in the processor's cache. `faults` is what writing costs more the first time.
    """

    def seconds(step: Callable[[int], object]) -> float:
        begun = time.process_time()
        for address in range(START, START + RANK_BYTES, BATCH_BYTES):
            step(address)
        return (time.process_time() - begun) * 1e9 / RANK_BYTES

    with ExitStack() as running:
        (new,) = start_ranks(running, case, 1, filled=False)
        buffer, sealed = frame_buffer(2 * BATCH_BYTES), frame_buffer(2 * BATCH_BYTES)[: BATCH_BYTES + 16]
        buffer[:], sealed[:], plain = bytes(len(buffer)), bytes(len(sealed)), buffer[:BATCH_BYTES]
        cipher, nonce = AESGCM(os.urandom(32)), bytes(12)
        batches = PageSet(old, 0, ADDRESSES, exclusive=True).batches(lambda *_: None)
        memory = running.enter_context(closing(ProcessMemory(new, writable=True)))
        touch_free_memory(case, 2 * RANK_BYTES)
        first, again = (seconds(lambda address: memory.write([(address, plain)])) for _ in range(2))
        return {
            "read": seconds(lambda _: next(batches)(buffer)),
            "encrypt": seconds(lambda _: cipher.encrypt_into(nonce, plain, None, sealed)),
            "decrypt": seconds(lambda _: cipher.decrypt_into(nonce, sealed, None, plain)),
            "faults": first - again,
            "write": again,
        }


def source(pipe: Connection, case: Case, ranks: list[int]) -> None:
    sets = [PageSet(pid, number, ADDRESSES, exclusive=True) for number, pid in enumerate(ranks)]
    with network_at(Path("/run/netns", SOURCE)):
        sender = PageStreamSender(SOURCES[0], KEY, SOURCES[1:])
        pipe.send(sender.ports)
        sender.accept(PATIENT)
        probed = sender.probe()
        if case is FOR_THE_GIL:
            sender.batch_bytes = batch_bytes_for(FASTEST / MAX_LANES)
        pipe.send(None)
        pipe.recv()
        with measured("source", "GB", GB) as cost:
            begun = time.monotonic()
            sender.send(interleaved(sets * case.passes, lambda *_: None, sender.batch_bytes))
            seconds = (time.monotonic() - begun) / case.passes
        pipe.send((GB / seconds, probed / 1e9, cost))
        pipe.recv()


def target_of(ranks: list[int]) -> MigrationTarget:
    """Return a migration's target as it is when criu has restored these processes without a pre-copy."""
    criu, nowhere = find_criu(), Path(os.devnull)
    limits = restore_limits(DeadlineInputs(RANKS, 0, 0))
    target = MigrationTarget(criu=criu, name="page-link", log=nowhere, status=nowhere, limits=limits)
    tuning, staging = RestoredTuning({}), PageStaging([], criu)
    tuning._processes = {number: ProcessTuning(number) for number in range(RANKS)}
    target._restore = cast(Any, SimpleNamespace(tuning=tuning))
    mapping = Vma(START, START + RANK_BYTES, mmap.PROT_WRITE, mmap.MAP_PRIVATE, VMA_ANON_PRIVATE, 0)
    staging.attach_processes({number: ProcessSink(pid, [mapping]) for number, pid in enumerate(ranks)})
    target._accept_pages(staging)
    return target


def destination(pipe: Connection, ranks: list[int], ports: dict[str, int]) -> None:
    with (
        network_at(Path("/run/netns", DESTINATION)),
        closing(PageStreamReceiver(SOURCES[0], target_of(ranks).receive, lambda _: None)) as receiver,
    ):
        more = [PagePath(host, ports[host], "", PATIENT) for host in SOURCES[1:]]
        receiver.connect(ports[SOURCES[0]], KEY, PATIENT, more, cores())
        pipe.recv()
        with measured("destination", "GB", GB) as cost:
            pipe.send(None)
            pipe.recv()
        pipe.send(cost)


def move(case: Case, old: list[int]) -> tuple[float, float, Cost, Cost]:
    """Send the memory of the processes `old`. Return the rate and the rate that the link's probe predicted,
    in GB/s, and both ends' costs.
    """
    with ExitStack() as running:
        new = start_ranks(running, case, RANKS, filled=False)
        sender = running.enter_context(forked(lambda pipe: source(pipe, case, old)))
        ports = sender.recv()
        receiver = running.enter_context(forked(lambda pipe: destination(pipe, new, ports)))
        sender.recv()  # the probe is over
        touch_free_memory(case, (RANKS + 1) * RANK_BYTES)
        receiver.send(None)
        sender.send(receiver.recv())  # the destination measures
        rate, probed, cost = sender.recv()
        receiver.send(None)
        return rate, probed, cost, receiver.recv()


def measure(case: Case, rounds: int) -> Iterator[Row]:
    with ExitStack() as running:
        old = start_ranks(running, case, RANKS, filled=True)
        results = [(iperf3(), move(case, old), steps(case, old[0])) for _ in range(rounds)]
    peers, moves, alone = zip(*results, strict=True)
    peer_rates, *peer_costs = zip(*peers, strict=True)
    rates, probed, *costs = zip(*moves, strict=True)
    ratio = median(ours / theirs for ours, theirs in zip(rates, peer_rates, strict=True))
    goal, ok = (f"ratio >= {GOAL_RATIO}", ratio >= GOAL_RATIO) if case.shaped else ("", None)
    notes = f"predicted {median(probed):.3g}"
    yield Row(
        f"rate_{case.name}", median(rates), "GB/s", "iperf3", median(peer_rates), ratio, goal, ok, notes
    )
    for ours, theirs in zip(costs, peer_costs, strict=True):
        end, seconds = ours[0].name, median(cost.cpu for cost in ours) / GB
        parts = {"socket": median(theirs)} | {step: median(one[step] for one in alone) for step in STEPS[end]}
        notes = f"user {median(cost.user for cost in ours) / GB:.2f}; floor: "
        notes += ", ".join(f"{step} {part:.3f}" for step, part in parts.items())
        row = at_most(f"{end}_{case.name}", seconds, unit="s/GB", most=GOAL_SECONDS_PER_GB, notes=notes)
        floor = sum(parts.values())
        yield replace(row, peer="floor", peer_value=floor, ratio=seconds / floor)


def measure_gil(case: Case) -> Iterator[Row]:
    with ExitStack() as running:
        _, _, *costs = move(case, start_ranks(running, case, RANKS, filled=True))
    for cost in costs:
        seconds = cost.gil / GB / case.passes
        yield at_most(f"gil_{cost.name}_{case.name}", seconds, unit="s/GB", most=1e9 / FASTEST)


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
        with links(FOR_THE_GIL, relay):
            report.rows += measure_gil(FOR_THE_GIL)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())

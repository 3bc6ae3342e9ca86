"""How long a job stands still for a take, as the job itself feels it, against plain criu.

The worst stall is looked for over the whole life of the shadow, while the job dirties its memory
all the time: the pause itself, and the copy-on-write faults after it.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks import node_pause
from benchmarks.gaps import SETTLE_SECONDS, longest_gap_ms, slope
from benchmarks.peer import dump, fresh_folder
from benchmarks.report import Report, Row, against, at_most, options_of
from cw_snapshot.snapshot.kernel import tree
from tests.support.build import compile_c
from tests.support.containers.image import with_torch
from tests.support.containers.runtimes import Podman
from tests.support.engine import Engine, eventually, losses

PEER = "criu dump --leave-running to tmpfs"
SIZES_GIB = (0.25, 1.0, 4.0)
QUICK_SIZES_GIB = (0.25, 0.5)
GOAL = {"small": 1 / 30, "huge": 1 / 80}
PER_GIB_MS = {"small": 15.0, "huge": 3.0}
THREADS, PROCESSES = (8, 64, 512), (1, 8, 64)
QUICK_THREADS, QUICK_PROCESSES = (64,), (8,)
SHAPE_MIB = 16
"""Memory of each process where their number, or that of threads, is what is measured."""
SHAPE_GOAL = {"threads_512": 1.2, "processes_64": 2.0}
CONTAINER_GOAL = 1.2
DDP_GOAL = 1 / 12
SOCKETS = (1000, 10000)
SOCKETS_GOAL = {10000: 2.2}


def worst_stall(log: Path, begin: float) -> float:
    """Milliseconds of the longest stall of a writer job that ended after `begin`."""
    stalls = [line.split() for line in log.read_text().splitlines() if line.startswith("stall")]
    return max((float(s[2]) / 1000 for s in stalls if float(s[1]) > begin), default=0.0)


@contextmanager
def engine() -> Iterator[Engine]:
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="cw-bench-") as folder:
        made = Engine(Path(folder))
        try:
            yield made
        finally:
            made.clean_up()


def rounds_of(
    count: int, ours: Callable[[], float], theirs: Callable[[], float]
) -> tuple[list[float], list[float]]:
    """Take turns, so that both feel the same machine."""
    mine, peers = [], []
    for _ in range(count):
        mine.append(ours())
        time.sleep(SETTLE_SECONDS)
        peers.append(theirs())
        time.sleep(SETTLE_SECONDS)
    return mine, peers


def one_process(program: Path, gib: float, pages: str, rounds: int) -> tuple[list[float], list[float], int]:
    """Stalls in ms of one process of `gib`, ours and the peer's; and the extra memory in bytes.

    A job on huge pages is started anew for each round: while a shadow lives the kernel splits the
    huge pages that the job writes to, so a second take would find small ones.
    """
    extra: list[int] = []
    with engine() as e:

        def start() -> Path:
            e.job("writer", [program, str(int(gib * 1024)), pages, "0", "0"])
            eventually("it is ready", lambda: "ready" in e.log("writer"))
            return Path(e.store.find("writer").record.log)

        def ours() -> float:
            if pages == "huge":
                e.stop("writer")
                start()
            begin = time.monotonic()
            extra.append(e.take("writer")["extra_memory_bytes"])
            return worst_stall(Path(e.store.find("writer").record.log), begin)

        def theirs() -> float:
            begin = time.monotonic()
            dump(e.root("writer"), fresh_folder("peer"))
            time.sleep(SETTLE_SECONDS)
            return worst_stall(Path(e.store.find("writer").record.log), begin)

        start()
        mine, peers = rounds_of(rounds, ours, theirs)
    shutil.rmtree(fresh_folder("peer"))
    return mine, peers, int(median(extra))


def stalls(command: list[str | Path], rounds: int, *peer_options: str) -> tuple[list[float], list[float]]:
    """Stalls in ms of a small job that reports them as the writer does, ours and the peer's."""
    with engine() as e:
        e.job("writer", command)
        eventually("it is ready", lambda: "ready" in e.log("writer"))
        log = Path(e.store.find("writer").record.log)

        def stall(work: Callable[[], object]) -> float:
            begin = time.monotonic()
            work()
            time.sleep(SETTLE_SECONDS)
            return worst_stall(log, begin)

        def theirs() -> None:
            dump(e.root("writer"), fresh_folder("peer"), *peer_options)

        mine, peers = rounds_of(rounds, lambda: stall(lambda: e.take("writer")), lambda: stall(theirs))
    shutil.rmtree(fresh_folder("peer"))
    return mine, peers


def training_rows(rounds: int) -> list[Row]:
    """Longest pause between two steps of a DDP job (2 ranks with 2 loader workers each, and their
    launcher), less a usual step. The least that shadows can cost is a fork that each process makes itself.
    """
    with engine() as e:
        out, train = e.folder / "out", Path("examples/train_ddp.py").absolute()
        forker = compile_c([Path("benchmarks/jobs/self_fork.c")], e.folder / "fork.so", "-shared", "-fPIC")
        command = ["env", f"LD_PRELOAD={forker}", sys.executable, "-u", train, "--out", out]
        e.job("ddp", [*command, "--steps", "1000000", "--times"], "--nproc-per-node", "2")
        eventually("it trains", lambda: len(losses(out).get(0, [])) > 50)

        def stall(work: Callable[[], object]) -> float:
            begin = time.time()
            work()
            time.sleep(SETTLE_SECONDS)  # a gap ends with the next step
            times = [float(line.split()[3]) for line in losses(out)[0] if len(line.split()) > 3]
            return longest_gap_ms(times, begin)

        def theirs() -> None:
            dump(e.root("ddp"), fresh_folder("peer"))

        mine, peers = rounds_of(rounds, lambda: stall(lambda: e.take("ddp")), lambda: stall(theirs))
        pids = [member.pid for member in tree.find(e.root("ddp")).living if member.pid != e.root("ddp")]

        def forks_alone() -> None:
            for pid in pids:
                os.kill(pid, signal.SIGRTMAX)
            time.sleep(1)

        forks = [stall(forks_alone) for _ in range(rounds)]
    shutil.rmtree(fresh_folder("peer"))
    return [
        against("gap_ddp_6proc", mine, peers, unit="ms", peer=PEER, most=DDP_GOAL),
        against("gap_ddp_vs_forks", mine, forks, unit="ms", peer="each process forks itself"),
    ]


def fresh_job(program: Path | None, *, contained: bool) -> float:
    """The median stall in ms of three takes of a writer of 1 GiB, or without `program` of the DDP job.

    Each round starts its own job, since one that ran beside would compete for the processors.
    """
    with engine() as e, Podman() as podman, tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        out, log = Path(folder), Path(folder, "log")
        python, volumes = with_torch() if contained else ([sys.executable], [])
        file = program or Path("examples/train_ddp.py").absolute()
        torchrun = [*python, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-port=29517"]
        ddp = [*torchrun, file, "--out", out, "--steps", "1000000", "--times"]
        command = [
            "sh",
            "-c",
            'exec "$@" >>"$0"',
            log,
            *([file, "1024", "small", "0", "0"] if program else ddp),
        ]
        log.touch()
        which = []
        if contained:
            volumes += [f"{out}:{out}", f"{file}:{file}:ro"]
            which = ["--container", podman.run(["tini", "--", *command], volumes=volumes).name]
        else:
            e.job("job", command)
        eventually("it works", lambda: "ready" in log.read_text() or len(losses(out).get(0, [])) > 50)

        def stall() -> float:
            begin = time.monotonic() if program else time.time()
            e.take("job", *which)
            time.sleep(SETTLE_SECONDS)
            if program:
                return worst_stall(log, begin)
            return longest_gap_ms([float(line.split()[3]) for line in losses(out)[0][:-1]], begin)

        return median(stall() for _ in range(3))


def add_container_rows(report: Report, program: Path, rounds: int) -> None:
    """A job in a default podman container, taken from the node, against the same job without one."""
    for name, job in (("container_1GiB", program), ("container_ddp", None)):
        inside, bare = rounds_of(rounds, *(partial(fresh_job, job, contained=c) for c in (True, False)))
        report.add(against(name, inside, bare, unit="ms", peer="without a container", most=CONTAINER_GOAL))


def add_socket_rows(report: Report, counts: Sequence[int], rounds: int) -> None:
    """Connected TCP sockets with unread bytes. Plain criu locks none here: that many would crash it."""
    job = [sys.executable, "-u", Path("tests/support/jobs/connections.py").absolute()]
    for count in counts:
        mine, peers = stalls([*job, str(count), "86400"], rounds, "--network-lock=skip")
        peer, most = f"{PEER}, without locking", SOCKETS_GOAL.get(count)
        report.add(against(f"sockets_{count}", mine, peers, unit="ms", peer=peer, most=most))


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--containers", action="store_true", help="only the rows about containers")
    parser.add_argument("--ddp", action="store_true", help="only the rows of the DDP job")
    parser.add_argument("--sockets", action="store_true", help="only the rows about sockets")
    parser.add_argument("--rounds", type=int, help="for each row (7)")
    options = parser.parse_args()
    report = Report("pause")
    rounds = options.rounds or (1 if options.quick else 7)
    if options.ddp:
        report.rows += training_rows(rounds)
        return report.finish(options.json)
    sockets = SOCKETS[:1] if options.quick else SOCKETS
    if options.sockets:
        add_socket_rows(report, sockets, rounds)
        return report.finish(options.json)
    sizes = QUICK_SIZES_GIB if options.quick else SIZES_GIB
    with tempfile.TemporaryDirectory() as folder:
        program = compile_c([Path("benchmarks/jobs/writer.c")], Path(folder) / "writer", "-O2", "-lpthread")
        if options.containers or not options.quick:
            add_container_rows(report, program, rounds)
        if options.containers:
            return report.finish(options.json)
        for pages, suffix in (("small", ""), ("huge", "_thp")):
            medians: dict[float, float] = {}
            for gib in sizes:
                mine, peers, extra = one_process(program, gib, pages, rounds)
                medians[gib] = median(mine)
                most = GOAL[pages] if gib == SIZES_GIB[-1] else None
                name = f"gap_{gib:g}GiB{suffix}"
                report.add(against(name, mine, peers, unit="ms", peer=PEER, most=most))
                report.add(Row(f"extra_memory_{gib:g}GiB{suffix}", extra / (1 << 20), "MiB"))
            report.add(at_most(f"per_GiB{suffix}", slope(medians), unit="ms/GiB", most=PER_GIB_MS[pages]))
        shapes = [(f"threads_{n}", n, 1) for n in (QUICK_THREADS if options.quick else THREADS)]
        shapes += [(f"processes_{n}", 1, n) for n in (QUICK_PROCESSES if options.quick else PROCESSES)]
        for name, threads, processes in shapes:
            mine, peers = stalls(
                [program, str(SHAPE_MIB), "small", str(threads - 1), str(processes - 1)], rounds
            )
            report.add(against(name, mine, peers, unit="ms", peer=PEER, most=SHAPE_GOAL.get(name)))
    add_socket_rows(report, sockets, rounds)
    report.rows += training_rows(rounds)
    node_pause.add_rows(report, rounds=rounds, quick=options.quick)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())

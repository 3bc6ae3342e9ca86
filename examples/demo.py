"""The main job on a virtual cluster. First a small job is taken, killed and restored. Then PyTorch: train on
two nodes, move one to a spare, take, train on, destroy the nodes, restore on two others, lose one of those
without losing a step, and compare the losses bit by bit.

Drives the command line as a user would. The nodes of a lab are network namespaces of one machine; what
would be different on another machine besides the addresses is made different: the job's files in /dev/shm
are moved aside and its old PIDs are given to other processes.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.lab import labs, namespaces

BIN = Path(sys.prefix) / "bin"
TRAIN = Path(__file__).with_name("train_ddp.py")
TINY = Path(__file__).with_name("train_tiny.py")
JOB = "demo"
PATIENCE = timedelta(minutes=3)
"""For the next step of a training: how long a whole one needs depends on who else uses the machine."""
LONGEST_SILENCE = timedelta(seconds=8)
"""After this long without a line, a wait says what it waits for."""
Losses = dict[tuple[int, int], str]
"""Loss of a rank at a step, as a hexadecimal float."""
SHARED_MEMORY_NOTE = re.compile(r"note: \w+: (created|rewrote) /dev/shm/\S+")
"""A restore names each file that it puts back. The demo counts these files instead."""


class DemoError(Exception):
    pass


class Demo:
    def __init__(self, folder: Path, steps: int) -> None:
        self.folder = folder
        self.steps = steps
        self.lab = f"demo-{os.getpid()}"
        self.unfinished = folder / "unfinished"
        """While this file exists a training takes its time, and does not end."""
        self.environment = {
            **os.environ,
            "CW_SNAPSHOT_STATE_DIR": str(folder / "state"),
            "CW_SNAPSHOT_REPOSITORY": str(folder / "repository"),
            "CW_SNAPSHOT_KEY_FILE": str(folder / "repository.key"),
            "CW_SNAPSHOT_CLUSTER": str(labs.FOLDER / self.lab / "cluster.json"),
            "OMP_NUM_THREADS": "1",
            # We compare the losses of the steps that are repeated, so no restore may cut their files back.
            "CW_HARMLESS_FILES": "*",
        }
        # scripts/setup installs packages uncompiled. Without a cache, each process would compile them again.
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def command(self, *words: str, show: bool = True) -> Any:
        """Run a command of cw-snapshot, shown without `--json` and folders; returns its output.

        :param show: whether to print the command, and its notes and warnings.
        """
        if show:
            shown = [Path(word).name if word.startswith("/") else word for word in words if word != "--json"]
            print("$ cw-snapshot", *shown, flush=True)
        done = subprocess.run(
            [BIN / "cw-snapshot", *words],
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise DemoError(
                f"cw-snapshot {words[0]}: exit status {done.returncode}\n{done.stdout}{done.stderr}"
            )
        if show:
            print_remarks(done.stderr)
        return json.loads(done.stdout) if "--json" in words else done.stdout

    def create_repository(self) -> None:
        """Create an encrypted repository, and a random key for it."""
        key = Path(self.environment["CW_SNAPSHOT_KEY_FILE"])
        key.touch(0o600)
        key.write_bytes(os.urandom(32))
        self.command("repo", "init", "--encrypt", show=False)

    def train(self, job: str, out: Path, *options: str, slowly: bool = False) -> None:
        """Start the training with these options of `run`.

        :param slowly: whether it takes its time while the file `unfinished` exists.
        """
        script = [str(TRAIN), "--out", str(out), "--board", "--width", "128", "--steps", str(self.steps)]
        if slowly:
            script += ["--slow-while", str(self.unfinished)]
        self.command("run", "--job-id", job, *options, "--", str(BIN / "torchrun"), *script)

    def ended(self, out: Path) -> bool:
        """Whether both ranks have written their last line."""
        return [rows[-1][1] for rows in self.lines(out).values() if rows] == ["final", "final"]

    def lines(self, out: Path) -> dict[int, list[list[str]]]:
        return {
            int(p.suffix[1:]): [line.split() for line in p.read_text().splitlines()]
            for p in sorted(out.glob("losses.*"))
        }

    def step(self, out: Path) -> int:
        """The last step that both ranks have written."""
        ranks = self.lines(out).values()
        return min((int(rows[-1][1]) if rows else 0 for rows in ranks), default=0) if len(ranks) == 2 else 0

    def wait(self, what: str, out: Path, condition: Callable[[], bool]) -> None:
        """Wait for a training that writes to `out`, for as long as it gets on."""
        written, since = -1, time.monotonic()
        last_line = since
        while not condition():
            if time.monotonic() - last_line > LONGEST_SILENCE.total_seconds():
                last_line = time.monotonic()
                has_begun = any(self.lines(out).values())
                print(f"waiting for {what}: the job is {'training' if has_begun else 'starting'}", flush=True)
            if (now := sum(file.stat().st_size for file in out.glob("losses.*"))) != written:
                written, since = now, time.monotonic()
            if time.monotonic() - since > PATIENCE.total_seconds():
                raise DemoError(
                    f"waited for {what}, but the training made no step for {PATIENCE.total_seconds():.0f} s "
                    f"after step {self.step(out)}\n{self.log()[-4000:]}"
                )
            time.sleep(0.05)

    def log(self) -> str:
        """What the jobs have printed."""
        logs = (labs.FOLDER / self.lab).glob("nodes/*/trees/*/jobs/*/*/output.log")
        return "\n".join(f"== {path}\n{path.read_text(errors='replace')}" for path in sorted(logs))

    def own_labs(self) -> list[labs.Lab]:
        """Ours, if it exists. `labs.find` does not find one with destroyed nodes."""
        return [lab for lab in labs.list_labs() if lab.name == self.lab]

    def processes(self) -> list[int]:
        """PIDs of what runs on the nodes but their agents and the agents' spawners."""
        for lab in self.own_labs():
            agents = {int(path.read_text()) for path in lab.folder.glob("nodes/*/agent.pid")}
            found = namespaces.processes([node.namespace for node in lab.plan.members])
            return sorted(pid for pid in found.keys() - agents if found[pid] != "cw-spawner")
        return []

    def destroy(self, *names: str) -> None:
        """Power off nodes: everything on them is killed, their agents too, and their namespaces go."""
        [lab] = self.own_labs()
        gone = [lab.node(name).namespace for name in names]
        namespaces.kill_processes(gone, timedelta(seconds=20))
        namespaces.delete(gone)


def print_remarks(stderr: str) -> None:
    """Print the notes and warnings of a command that has ended, without its lines of progress."""
    files = 0
    for line in stderr.splitlines():
        if SHARED_MEMORY_NOTE.fullmatch(line):
            files += 1
        elif not line.endswith(" ..."):
            print(line, file=sys.stderr)
    if files:
        print(f"restored {files} files of shared memory")


def shared_memory_files(pids: list[int]) -> set[Path]:
    """Files of /dev/shm that processes have mapped."""
    found = set()
    for pid in pids:
        with suppress(OSError):
            for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
                path = line.split(maxsplit=5)[-1]
                if path.startswith("/dev/shm/") and not path.endswith("(deleted)"):
                    found.add(Path(path))
    return found


@contextmanager
def occupied(pids: list[int]) -> Iterator[int]:
    """Give PIDs to other processes; yields how many could be had."""
    strangers = []
    for pid in pids:
        for _ in range(10):  # somebody else may be faster
            # The kernel hands out the number after this one next (proc(5), ns_last_pid).
            Path("/proc/sys/kernel/ns_last_pid").write_text(str(pid - 1))
            strangers.append(subprocess.Popen(["sleep", "600"]))
            if strangers[-1].pid == pid:
                break
    try:
        yield len({s.pid for s in strangers} & set(pids))
    finally:
        for stranger in strangers:
            stranger.kill()
            stranger.wait()


@contextmanager
def moved_aside(files: set[Path]) -> Iterator[int]:
    """Move files of /dev/shm into a folder beside, as if this were another node."""
    aside = Path(tempfile.mkdtemp(prefix="cw-demo-aside.", dir="/dev/shm"))
    moved = [f for f in files if f.exists()]
    for file in moved:
        shutil.move(file, aside / file.name)
    try:
        yield len(moved)
    finally:
        shutil.rmtree(aside)


def split(lines: dict[int, list[list[str]]]) -> tuple[Losses, Losses, dict[int, str]]:
    """Losses before the restore and after, and the final parameter hash of each rank.

    A restored rank appends to its file from the step of the snapshot: the steps count back there.

    :raises DemoError: a step that was run again after the restore has another loss.
    """
    before: Losses = {}
    after: Losses = {}
    final = {}
    for rank, rows in lines.items():
        target, last = before, 0
        for _, step, value in rows:
            if step == "final":
                final[rank] = value
                continue
            if int(step) <= last:
                target = after
            if target.setdefault((rank, int(step)), value) != value:
                raise DemoError(f"rank {rank} has two losses for step {step}")
            last = int(step)
    return before, after, final


def compare(reference: Losses, before: Losses, after: Losses) -> int:
    """Print the losses side by side; returns how many differ."""
    both = sorted(before.keys() & after.keys())
    shown = [*both[:2], *both[len(both) // 2 : len(both) // 2 + 2], *sorted(after)[-1:]]
    print("\n-- some of the losses, from before n1 and n5 were killed and after the restore on n3 and n4")
    print(f"{'rank':>4} {'step':>5}  {'undisturbed':22} {'before the kill':22} after the restore")
    for key in shown:
        # repr() has the fewest digits that tell two floats apart, so equal texts still mean equal bits.
        row = [
            repr(float.fromhex(losses[key])) if key in losses else "" for losses in (reference, before, after)
        ]
        print(f"{key[0]:>4} {key[1]:>5}  {row[0]:22} {row[1]:22} {row[2]}")
    return sum(reference.get(k) != v for losses in (before, after) for k, v in losses.items())


def tiny_steps(demo: Demo, at_least: int) -> list[str]:
    """Wait until the small job has printed so many steps, and return all of its lines."""
    deadline = time.monotonic() + PATIENCE.total_seconds()
    while len(lines := re.findall(r"(?m)^step \d+ loss .*", demo.log())) < at_least:
        if time.monotonic() > deadline:
            raise DemoError(f"the small job did not reach step {at_least}\n{demo.log()[-4000:]}")
        time.sleep(0.05)
    return lines


def restore_a_small_job(demo: Demo) -> None:
    """Show a restore within seconds: this job needs no time to import torch."""
    print("\n-- a small training in plain Python: snapshot it, kill it, and restore it on another node")
    demo.command("run", "--job-id", "tiny", "--nodes", "n1", "--", sys.executable, str(TINY))
    tiny_steps(demo, 2)
    demo.command("take", "tiny", "--stop")
    before = tiny_steps(demo, 2)
    print(f"its last line on n1:  {before[-1]}")
    demo.command("restore", "latest:tiny", "--nodes", "n2")
    first = tiny_steps(demo, len(before) + 1)[len(before)]
    print(f"its first line on n2: {first}")
    if not first.startswith(f"step {len(before) + 1} "):
        raise DemoError("the small job did not go on at the step of its snapshot")
    demo.command("stop", "tiny", show=False)


def lose_a_node(demo: Demo, out: Path) -> None:
    # Of both ranks together. Enough for the recovery to skip some, since it always computes the first few.
    losses = 40
    demo.wait("the restored job's steps", out, lambda: len(split(demo.lines(out))[1]) >= losses)
    print("\n-- n4 dies, and no new snapshot was taken; n3 still has the newest weights")
    demo.destroy("n4")
    replay = demo.command("recover", JOB, "--spares", "n2", "--assume-dead", "n4", "--json")["same_step"]
    if replay["steps_lost"] != 0:
        raise DemoError(f"the recovery has lost steps: {replay['reason']}")
    print(f"no step is lost: n4 died after step {replay['step']}, and the job resumes from there")
    if replay["skipped_steps"]:
        skipped = replay["skipped_steps"]
        print(f"it recomputed the first steps since the snapshot, then skipped {skipped} with n3's weights")


def show(demo: Demo, stack: ExitStack) -> None:
    begin = time.monotonic()
    reference_out, out = demo.folder / "undisturbed", demo.folder / "out"
    for folder in (reference_out, out):  # all nodes share them, as they would a file system
        folder.mkdir()
    print("\n-- five nodes, each with two NICs and an agent")
    stack.callback(clean_up, demo)
    demo.command("lab", "up", "--node-count", "5", "--nic-count", "2", "--lab", demo.lab)
    demo.create_repository()
    restore_a_small_job(demo)

    print("\n-- PyTorch, twice: 2 nodes, 2 ranks, 4 loader workers, dropout, shared memory")
    demo.train("undisturbed", reference_out, "--nodes", "n3,n4")
    demo.unfinished.touch()
    demo.train(JOB, out, "--nodes", "n1,n2", "--same-step", slowly=True)
    demo.wait("the undisturbed run's end", reference_out, lambda: demo.ended(reference_out))
    reference, _, reference_final = split(demo.lines(reference_out))
    demo.wait("step 10", out, lambda: demo.step(out) >= 10)

    print("\n-- the first has ended undisturbed; while the second trains, empty a node and take a snapshot")
    # A busy machine must not fail the demo.
    print(demo.command("migrate", JOB, "--from", "n2", "--to", "n5", "--max-pause", "60s"), end="")
    taken = demo.command("take", JOB, "--json")
    facts = taken["node_facts"].values()
    seen, stored = (sum(f["stats"][key] for f in facts) / 2**20 for key in ("seen_bytes", "stored_bytes"))
    print(
        f"paused {taken['pause_seconds'] * 1e3:.0f} ms, durable after {taken['durable_seconds']:.1f} s; "
        f"{sum(f['processes'] for f in facts)} processes on {len(taken['nodes'])} nodes, "
        f"{seen:.0f} MiB seen, {stored:.0f} MiB stored"
    )
    later = demo.step(out) + 2
    demo.wait(f"step {later}", out, lambda: demo.step(out) >= later)

    print(
        "\n-- destroy both nodes with their processes and shared memory; restore the job on two other nodes"
    )
    pids = demo.processes()
    files = shared_memory_files(pids)
    demo.destroy("n1", "n5")
    moved = stack.enter_context(moved_aside(files))
    strangers = stack.enter_context(occupied(pids))
    print(
        f"killed the {len(pids)} processes on these nodes, and removed {moved} files of shared memory\n"
        f"started {strangers} idle processes with their PIDs, since PIDs may be in use on a new node"
    )
    dead = ["--assume-dead", "n1", "--assume-dead", "n5"]
    restoring = time.monotonic()
    restored = demo.command("restore", f"latest:{JOB}", "--nodes", "n3,n4", *dead, "--json")
    for tree in restored["trees"]:
        moves = ", ".join(f"{old} -> {new}" for old, new in tree["addresses"].items() if ":" not in old)
        print(f"{tree['from']} -> {tree['to']}: {moves}")
    print(f"the job runs again after {time.monotonic() - restoring:.1f} s")
    lose_a_node(demo, out)
    demo.unfinished.unlink()
    demo.wait("the training's end", out, lambda: demo.ended(out))

    before, after, final = split(demo.lines(out))
    different = compare(reference, before, after)
    steps = sorted({step for _, step in after})
    if not after or steps[0] >= later:
        raise DemoError("the restored job did not go back to the step of the snapshot")
    if different or len(final) != 2 or final != reference_final:
        raise DemoError(f"{different} losses differ; parameters {final} against {reference_final}")
    again = len(before.keys() & after.keys())
    print(
        f"\n{len(after)} losses after the restore, steps {steps[0]} to {steps[-1]}; "
        f"{again} of these losses were also computed before the kill"
    )
    print(f"the demo took {time.monotonic() - begin:.0f} s, and removes its nodes as it exits")
    print("every loss and the final weights, compared bit by bit with the undisturbed run:")
    print("identical")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=400, help="steps of the training (400)")
    parser.add_argument("--keep", type=Path, help="keep repository, logs and losses in this new folder")
    args = parser.parse_args()
    if args.keep is not None:
        args.keep.mkdir(parents=True)
    folder = args.keep.absolute() if args.keep else Path(tempfile.mkdtemp(prefix="cw-demo."))
    demo = Demo(folder, args.steps)
    end_on_signals()
    with ExitStack() as stack:
        if args.keep is None:
            stack.callback(shutil.rmtree, folder)
        try:
            show(demo, stack)
        except DemoError as error:
            print(f"\ndemo failed: {error}", file=sys.stderr)
            return 1
    return 0


def end_on_signals() -> None:
    """Turn the signals that end a program into an exit that cleans up."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as `nohup` has it
            signal.signal(number, interrupted)


def interrupted(number: int, _: object) -> None:
    """End, but clean up before; a second signal does not keep us from that."""
    for one in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(one, signal.SIG_IGN)
    with suppress(OSError):  # a terminal that was closed
        print("\ndemo interrupted: taking down the lab", file=sys.stderr)
    sys.exit(128 + number)


def clean_up(demo: Demo) -> None:
    """Take the lab down, with all that runs in it, and those of demos that were killed."""
    training = demo.processes()
    for pid in training:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)  # else it could make another file before its end
    files = shared_memory_files(training)
    for lab in [demo.lab, *(lab.name for lab in labs.list_labs())]:
        kind, _, owner = lab.partition("-")
        if kind == "demo" and (lab == demo.lab or not Path(f"/proc/{owner}").exists()):
            with suppress(labs.LabNotFoundError):
                labs.down(lab)
    for file in files:
        file.unlink(missing_ok=True)


if __name__ == "__main__":
    sys.exit(main())

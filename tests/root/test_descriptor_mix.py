"""Random mixes of descriptors and mappings, taken with --stop and restored after the node has changed.

The job comes back right, or was never ended, or is refused by name until the change is undone.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random as Dice

import pytest

from cw_snapshot.coordinator.node.phases.take_errors import restore_obstacles
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network.netns import network_of
from tests.support import surroundings
from tests.support.engine import Engine, eventually
from tests.support.jobs import descriptors as job
from tests.support.root.export import export
from tests.support.root.export import start as start_script
from tests.support.surroundings import CHANGES, OF_THE_NODE
from tests.support.take_here import after, take_here

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("network")]

HARMLESS = ("read_file", "deleted_file", "deleted_folder", "nameless_file", "*lock")
"""Otherwise P17 refuses the restore when one of these has changed, and any change beside a lock."""


@pytest.fixture
def network(engine: Engine, lasting: Path) -> Iterator[None]:
    """The test and its commands get a network namespace of their own, with a daemon in it."""
    keeper = engine.other_process(["unshare", "--net", "sleep", "infinity"])
    eventually(
        "it has one", lambda: procfs.namespace(keeper.pid, "net") != procfs.namespace(os.getpid(), "net")
    )
    with network_of(keeper.pid), surroundings.collector(lasting / "to_collector"):
        surroundings.ip("link set lo up")
        surroundings.ip(f"address add {job.ADDRESS}/32 dev lo")
        surroundings.add_interface()
        yield


def start(engine: Engine, top: Path, kinds: Sequence[str], dice: Dice | None = None) -> None:
    words = [*kinds, "--"]
    if dice:
        dice.shuffle(words)
    print(*words)
    harmless = ":".join(f"{top}/{name}" for name in HARMLESS)
    command = ["env", f"CW_HARMLESS_FILES={harmless}", sys.executable, job.__file__, top, *words]
    engine.job("mix", command, cwd=top)
    said(engine, "ready")


def said(engine: Engine, word: str) -> None:
    def has_said() -> bool:
        return any(line.startswith((word, "wrong", "Traceback")) for line in engine.log("mix"))

    eventually(word, lambda: has_said() or not engine.running())
    assert engine.log("mix") == ["ready", "end"][: 1 + (word == "end")], "\n".join(engine.log("mix"))


def is_right(engine: Engine, top: Path) -> None:
    (top / "go").touch()
    said(engine, "end")


def restore_after_changes(engine: Engine, top: Path, kinds: Sequence[str], dice: Dice) -> None:
    with ExitStack() as everything:
        broken: dict[tuple[str, ...], ExitStack] = {}
        made = set()
        for kind in kinds:
            if kind in CHANGES and (change := dice.choice(CHANGES[kind])) not in made:
                made |= {change} & set(OF_THE_NODE)
                undo = everything.enter_context(ExitStack())
                words = undo.enter_context(change(top / kind))
                print(kind, CHANGES[kind].index(change), words)
                if words:
                    broken[words] = undo
        while broken:
            plan, real = (engine.run("restore", "latest:mix", "--json", *more) for more in (["--plan"], []))
            assert (plan.code, real.code) == (3, 3), f"{list(broken)}\n{real.out[:1500]}"
            assert plan.json["evidence"] == real.json["evidence"]
            named = [w for w in broken if any(all(p in line for p in w) for line in plan.json["evidence"])]
            assert named, f"{list(broken)}\n{plan.out}"
            for words in named:
                broken.pop(words).close()
        engine.restore("latest:mix")
        is_right(engine, top)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 12))])
def test_every_kind_at_once(engine: Engine, lasting: Path, seed: int) -> None:
    dice = Dice(seed)  # noqa: S311
    start(engine, lasting, list(job.TAKEN), dice)
    engine.take("mix", "--stop")
    restore_after_changes(engine, lasting, list(job.TAKEN), dice)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 100))])
def test_a_mix(engine: Engine, lasting: Path, seed: int) -> None:
    dice = Dice(seed)  # noqa: S311
    kinds = dice.sample(list(job.TAKEN), dice.randint(2, 12))
    impossible = dice.sample(list(job.REFUSED), dice.random() < 0.25)
    start(engine, lasting, kinds + impossible, dice)
    if impossible:
        assert engine.run("take", "mix", "--stop").code in (3, 4)
        is_right(engine, lasting)
    else:
        engine.take("mix", "--stop")
        restore_after_changes(engine, lasting, kinds, dice)


@pytest.mark.quick("P9")
def test_preflight_names_all_that_no_restore_brings_back(engine: Engine, lasting: Path) -> None:
    visible = {name: code for name, (_, code) in job.REFUSED.items() if code != "not-restorable"}
    start(engine, lasting, list(visible))
    assert {finding["code"] for finding in engine.findings("mix")} == set(visible.values())
    is_right(engine, lasting)


@pytest.mark.quick("P6")
def test_a_take_keeps_alive_what_only_its_images_show(engine: Engine, lasting: Path) -> None:
    start(engine, lasting, ["signals_to_init"])
    done = engine.run("take", "mix", "--stop", "--force")
    assert done.code == 4
    assert "sends its signals to a process outside the job" in done.err
    is_right(engine, lasting)


@pytest.mark.slow
def test_what_is_opened_after_preflight_counts(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, lasting: Path
) -> None:
    code = (
        "import ctypes, os, time\nprint('ready')\nwhile not os.path.exists('go'): time.sleep(0.02)\n"
        "assert ctypes.CDLL(None).fanotify_init(0, 0) == 3\nprint('end')\ntime.sleep(999)"
    )
    engine.job("mix", [sys.executable, "-u", "-c", code], cwd=lasting)
    said(engine, "ready")
    after(monkeypatch, "open", lambda: is_right(engine, lasting))
    (obstacle,) = restore_obstacles(take_here(engine, "mix").findings)
    assert "fanotify" in obstacle and " fd 3]" in obstacle


def test_pipes_to_the_outside(engine: Engine, lasting: Path) -> None:
    """But not the standard streams, nor a pipe whose other end is closed."""
    os.mkfifo(fifo := lasting / "fifo")
    (near, far), (half, closed) = os.pipe(), os.pipe()
    os.close(closed)
    fds = [far, near, half, os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), os.open(fifo, os.O_WRONLY)]
    try:
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        cat = engine.other_process(["cat"], pass_fds=fds[1:4], **streams)
        plan = engine.run("take", "--pid", str(cat.pid), "--plan", "--json")
    finally:
        for fd in fds:
            os.close(fd)
    found = {f["code"]: f for f in plan.json["findings"] if f["code"].endswith("-outside")}
    assert {code: f["severity"] for code, f in found.items()} == {
        "pipe-outside": "refusal",
        "fifo-outside": "warning",
    }
    assert re.search(
        rf"fd {near} -> .*held by pid {os.getpid()} .* fd {far}$", found["pipe-outside"]["evidence"]
    )


@pytest.mark.slow
def test_an_export_does_not_wait_for_locks(engine: Engine, lasting: Path) -> None:
    start(engine, lasting, ["flock", "posix_lock"])
    engine.take("mix", "--stop")
    script = export(engine, "mix")
    for kind in ("flock", "posix_lock"):
        with CHANGES[kind][0](lasting / kind):
            refused = start_script(engine, script, stderr=subprocess.PIPE)
            assert f"has locked {lasting / kind}" in refused.communicate(timeout=60)[1].decode()
    with CHANGES["posix_lock"][2](lasting / "posix_lock"):  # other bytes
        (lasting / "go").touch()
        assert start_script(engine, script).wait(60) == 0
    assert engine.log("mix") == ["ready", "end"]

"""A container's processes, taken from the node and restored into another container."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.snapshot.containers.namespaces import root_of
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.kernel.access.rights import of_process
from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.restore.target import ContainerTarget, PlaceholderUnusableError
from cw_snapshot.snapshot.runtimes import lookup
from tests.support import fake_gpu
from tests.support.build import compile_c
from tests.support.containers.entering import PAIR, WAITS, counts, into, place, refused, save, start, taking
from tests.support.containers.image import OTHER_IMAGE
from tests.support.containers.runtimes import Box, Bubblewrap, Podman, as_user, sandbox
from tests.support.engine import COMMAND, COUNTER, Engine, alive, eventually, whole_lines
from tests.support.root.kill_table import DIE, die, sockets_in_repair, zombies
from tests.support.root.repair import MID_FORK, SPARSE

pytestmark = pytest.mark.root

RIGHTS = ("Uid", "Gid", "Groups", "CapPrm", "CapEff", "CapBnd", "NoNewPrivs", "Seccomp", "Seccomp_filters")


def rights(pid: int) -> dict[str, str]:
    return {name: value for name, value in procfs.status(pid).items() if name in RIGHTS}


def masks(pid: int) -> dict[str, object]:
    """The type of everything at the top of its /proc, and whether it is read-only."""
    files = [file for file in Path(f"/proc/{pid}/root/proc").glob("[a-z]*") if not file.is_symlink()]
    return {file.name: (file.stat().st_mode, os.statvfs(file).f_flag & os.ST_RDONLY) for file in files}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "command", "user"),
    [
        pytest.param("podman", PAIR, None, id="pid-1"),
        pytest.param("podman", ["tini", "--", *PAIR], 1000, id="tini"),
        pytest.param("containerd", ["sh", "-c", f"{' '.join(PAIR)}; exit"], None, id="sh"),
        pytest.param("bubblewrap", ["setsid", *PAIR], 1000, id="sandbox"),
    ],
)
def test_a_job_goes_through_two_new_containers(
    engine: Engine, request: pytest.FixtureRequest, kind: str, command: list[str], user: int | None
) -> None:
    runtime = request.getfixturevalue(kind)
    save(engine, start(runtime, command, user=user))
    first = 0
    for last in (False, True):
        box = start(runtime, WAITS, user=user)
        assert "output in the container's log" in engine.ok(*into(box)).out
        first, earlier = int(counts(box)[0]), first
        assert first > earlier
        root, init = engine.root("job"), engine.store.running("job").init
        for member in tree.find(root).living:
            assert place(member.pid) == place(box.pid)
            assert all(rights(tid) == rights(box.pid) for tid in procfs.thread_ids(member.pid))
        assert bool(root_of(root, lookup.of_pid(root)).user) == (kind == "bubblewrap")
        assert masks(root) == masks(box.pid)
        assert int(rights(init)["CapPrm"], 16).bit_count() == 2
        if not last:
            assert not engine.take("job")["without_shadow"]
            counts(box)
        box.remove()
        eventually("it dies with its placeholder", lambda: not alive(init))  # noqa: B023


@pytest.mark.slow
@pytest.mark.parametrize(
    "wait", ["os.wait()", pytest.param("os.waitid(os.P_ALL, 0, os.WEXITED)", marks=pytest.mark.slow)]
)
def test_a_pid_1_that_waits_for_any_child_gets_no_shadow(engine: Engine, podman: Podman, wait: str) -> None:
    code = f"import os, sys\nif not os.fork(): os.execvp(sys.argv[1], sys.argv[1:])\n{wait}"
    box = start(podman, ["python3", "-c", code, *PAIR])
    report = engine.ok(*taking(box), "--json").json
    assert "pid-1-waits" in [finding["code"] for finding in report["findings"]]
    assert report["without_shadow"]
    counts(box)
    box.remove()
    engine.ok(*into(box := start(podman, WAITS)))
    counts(box)


@pytest.mark.slow
def test_dead_shadows_do_not_pile_up_below_pid_1(engine: Engine, podman: Podman) -> None:
    box = start(podman, PAIR)
    engine.ok(*taking(box))
    earlier = zombies(box.pid)
    engine.ok(*taking(box))
    assert earlier and not set(earlier) & set(zombies(box.pid))
    engine.ok(*taking(box), "--stop")
    assert box.wait() == 128 + signal.SIGKILL
    engine.ok(*into(box := start(podman, WAITS)))
    counts(box)


@pytest.mark.slow
def test_the_copies_of_a_dead_criu_are_no_zombies_below_pid_1(engine: Engine, podman: Podman) -> None:
    box = start(podman, ["python3", "-B", "-u", "-c", SPARSE + COUNTER])
    for moment in MID_FORK:
        assert die(engine, "criu", moment, *taking(box), "--max-pause", "60s").returncode in (0, 10)
        assert {procfs.read_stat(pid).comm for pid in procfs.children(box.pid)} <= {"cw-shadow"}
    counts(box)


MARKER = """
#include <fcntl.h>
#include <unistd.h>
__attribute__((constructor)) static void mark(void)
{ close(creat(geteuid() ? "/marks/user" : "/marks/root", 0666)); }
"""


@pytest.mark.slow
def test_root_runs_nothing_of_the_image(engine: Engine, podman: Podman, tmp_path: Path) -> None:
    """Every program of this image, and every library that criu might want from it, leaves a mark."""
    (marks := tmp_path / "marks").mkdir()
    os.chown(marks, 1000, 1000)
    (tmp_path / "mark.c").write_text(MARKER)
    compile_c([tmp_path / "mark.c"], tmp_path / "library", "-shared", "-fPIC", "-nostartfiles")
    texts = {
        "preload": "/usr/lib/criu/mark.so\n",
        "tool": "#!/bin/sh\n: >/marks/tool\n",
        "config": "action-script /usr/sbin/tar\nno-such-option\n",
        "nss": "".join(f"{name}: mark files\n" for name in ("protocols", "services", "hosts")),
        "cache": "the image's",
    }
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    places = {
        "library": ["/usr/lib/criu/mark.so", "/usr/lib/libnss_mark.so.2"],
        "preload": ["/etc/ld.so.preload"],
        "tool": [f"/usr/sbin/{name}" for name in ("tar", "ip", "iptables", "ip6tables", "nft", "criu")],
        "config": ["/etc/criu/default.conf"],
        "nss": ["/etc/nsswitch.conf"],
        "cache": ["/run/criu.kdat"],
    }
    volumes = [f"{marks}:/marks"]
    for name, paths in places.items():
        (tmp_path / name).chmod(0o755)
        volumes += [f"{tmp_path / name}:{path}:ro" for path in paths]
    save(engine, start(podman, PAIR, *volumes, user=1000))
    box = start(podman, WAITS, *volumes, user=1000)
    engine.ok(*into(box))
    counts(box)
    assert os.listdir(marks) == ["user"]


def tables(box: Box) -> list[tuple[str, str]]:
    with network_of(box.pid):
        return nft.tables()


@pytest.mark.slow
@pytest.mark.parametrize("init", [[], pytest.param(["tini", "--"], marks=pytest.mark.slow)])
def test_a_killed_take_leaves_the_container_running(engine: Engine, podman: Podman, init: list[str]) -> None:
    box = start(podman, [*init, *PAIR])
    words = taking(box)
    before, pids = tables(box), [member.pid for member in tree.find(box.pid).living]
    for phase in ("open", "stop", "skeleton", "shadow", "go", "streams"):
        assert die(engine, "command", f"after:{phase}", *words).returncode == -signal.SIGKILL
        eventually("the guard is done", lambda: all(left.startswith("shadow") for left in engine.leftovers()))
        eventually("no shadow lives", lambda: [m.pid for m in tree.find(box.pid).living] == pids)
        counts(box)
        assert tables(box) == before and not sockets_in_repair(pids), phase
    # Only the repair can unlock the connections now, in the container's network.
    assert die(engine, "criu", "after:skeleton", *words).returncode == 10
    counts(box)
    assert tables(box) == before and not sockets_in_repair(pids)


@pytest.mark.slow
def test_a_killed_restore_leaves_only_the_placeholder(engine: Engine, podman: Podman) -> None:
    save(engine, start(podman, PAIR))
    box = start(podman, WAITS)
    assert die(engine, "command", "after:skeleton", *into(box)).returncode == -signal.SIGKILL
    engine.assert_clean()
    assert len(tree.find(box.pid).living) == 1 and not box.logs()
    assert not [name for _, name in tables(box) if name.startswith("CRIU")]
    engine.ok(*into(box := start(podman, WAITS)))
    counts(box)


@pytest.mark.slow
def test_containers_that_do_not_fit_are_refused(engine: Engine, podman: Podman) -> None:
    save(engine, start(podman, PAIR))
    refused(engine, ["restore", "latest:job"], "--into")
    other = podman.run(WAITS, image=OTHER_IMAGE, options=["--cap-drop=chown"])
    refused(engine, [*into(other), "--trust"], "another image", "lacks the capabilities 0x1 ")
    with pytest.raises(PlaceholderUnusableError, match="SOCK_SEQPACKET"):
        ContainerTarget(
            Placeholder(other.pid, procfs.read_stat(other.pid).starttime, tether=1), {}
        ).findings()
    with pytest.raises(PlaceholderUnusableError, match="it has ended"):
        ContainerTarget(Placeholder(other.pid, starttime=1), {})
    demoted = start(podman, [*as_user(1000), *WAITS])
    eventually("it waits", lambda: procfs.read_stat(demoted.pid).comm == "sleep")
    refused(engine, [*into(demoted), "--trust"], "the job has uid 0, the container 1000")
    # Its first process hides the capability.
    tracer = start(
        podman, ["setpriv", "--bounding-set=-sys_ptrace", *WAITS], options=["--cap-add=sys_ptrace"]
    )
    refused(engine, into(tracer), "CAP_SYS_PTRACE")
    refused(engine, ["take", "--pid", str(tracer.pid)], "CAP_SYS_PTRACE")


@pytest.mark.slow
def test_what_a_restore_would_lack_is_named_beforehand(engine: Engine, podman: Podman) -> None:
    box = start(podman, ["sh", "-c", f"ipcmk -S 1 -Q >/dev/null && exec {' '.join(PAIR)}"])
    warned = " ".join(engine.ok(*taking(box), "--stop").err.split())
    assert "1 semaphore set" in warned and "1 message queue" in warned, warned
    weaker = ["setpriv", "--bounding-set=-setfcap", "--inh-caps=-setfcap", COMMAND]
    words = [*weaker, *into(start(podman, WAITS)), "--plan"]
    done = subprocess.run(words, env=engine.environment, capture_output=True, text=True)
    assert (done.returncode, "0x80000000" in done.stderr) == (3, True), done.stderr


@pytest.mark.slow
def test_a_stricter_container_confines_the_job(engine: Engine, podman: Podman) -> None:
    loose = ["--security-opt=seccomp=unconfined", "--group-add=4242"]
    save(engine, start(podman, PAIR, user=1000, options=loose))
    strict = ["--security-opt=no-new-privileges", "--cap-drop=all", "--oom-score-adj=900"]
    box = start(podman, ["prlimit", "--nofile=500", *WAITS], user=1000, options=strict)
    eventually("it waits", lambda: procfs.read_stat(box.pid).comm == "sleep")
    engine.ok(*into(box))
    counts(box)
    for tid in procfs.thread_ids(engine.root("job")):
        assert (rights(tid), of_process(tid)) == (rights(box.pid), of_process(box.pid))
    os.kill(engine.store.running("job").init, signal.SIGUSR1)
    eventually("it ends", lambda: not engine.running())
    assert [job["exit_code"] for job in engine.ok("ps", "--all", "--json").json["jobs"]] == [7]


@pytest.mark.slow
def test_criu_and_cw_init_are_shielded_from_the_container(engine: Engine, podman: Podman) -> None:
    save(engine, start(podman, ["tini", "--", *PAIR]))
    box = start(podman, WAITS)
    held = engine.other_process(
        [sys.executable, DIE, "hang", "before:_lock", *into(box)], env=engine.environment
    )
    eventually("criu waits for the request", lambda: procfs.read_stat(held.pid).state in "TZ")
    (init,) = procfs.children(box.pid)
    assert not Path(f"/proc/{init}/root/bin/sh").exists(), "criu would follow the container's links"
    held.send_signal(signal.SIGCONT)
    assert held.wait() == 0 and Path(f"/proc/{init}/root/bin/sh").exists()
    script = "cd /proc/$(pgrep -x cw-init) && cat comm && readlink exe root cwd fd/*"
    assert box.exec("sh", "-c", script, check=False) == "cw-init\n"


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["--uid", "0"], "remaps uid 1000 to root"),
        (["--cap-add", "ALL"], "where it has capabilities"),
        (["--tmpfs", "/proc"], "no /proc"),
    ],
)
def test_other_sandboxes_are_refused_by_name(
    engine: Engine, bubblewrap: Bubblewrap, options: list[str], reason: str
) -> None:
    box = bubblewrap.run(["setsid", *WAITS], options=options)
    refused(engine, ["take", "--pid", str(box.pid), "--force"], reason)


@pytest.mark.parametrize(("more", "reason"), [("1 100000 65536\n", "subuid"), ("", "the node's root folder")])
def test_bare_user_namespaces_are_refused_by_name(engine: Engine, more: str, reason: str) -> None:
    pid = engine.other_process(["unshare", "--user", *WAITS], stdin=-3, stdout=-3, stderr=-3).pid
    eventually("it waits", lambda: procfs.read_stat(pid).comm == "sleep")
    for kind in ("uid", "gid"):
        Path(f"/proc/{pid}/{kind}_map").write_text(f"0 0 1\n{more}")
    refused(engine, ["take", "--pid", str(pid), "--force"], reason)


@pytest.mark.slow
def test_streams_that_were_opened_outside(engine: Engine, tmp_path: Path) -> None:
    """A log file and a fifo, as Slurm and `runc run` pass them on; then a socket, as journald gives."""

    def boxed(command: list[str], **streams: Any) -> int:
        words = [word for word in sandbox([]) if word != "--unshare-user"]
        outer = engine.other_process([*words, "--new-session", *command], **{"stdin": -3, **streams})
        (pid,) = eventually("it has started", lambda: procfs.children(outer.pid))
        eventually("it runs", lambda: procfs.read_stat(pid).comm != "bwrap")
        return pid

    writes = "import os, time\nwhile 1: os.write(1, b'out'); os.write(2, b'err'); time.sleep(0.1)"
    os.mkfifo(tmp_path / "fifo")
    with (tmp_path / "log").open("w") as log, (tmp_path / "fifo").open("r+b", buffering=0) as fifo:
        holder = boxed(WAITS, stdout=-3, stderr=-3, pass_fds=[log.fileno()])
        pid = boxed(["python3", "-Buc", writes], stdout=log, stderr=fifo)
    refused(engine, ["take", "--pid", str(holder)], "opened outside")
    engine.ok("take", "--pid", str(pid), "job", "--stop")
    ours, theirs = socket.socketpair()
    with ours, theirs, (tmp_path / "new").open("w") as log:
        engine.ok("restore", "latest:job", "--into", str(boxed(WAITS, stdout=log, stderr=theirs)))
        assert ours.recv(3) == b"err"
        eventually("it writes", lambda: (tmp_path / "new").read_text().startswith("out"))
        assert os.readlink(f"/proc/{engine.root('job')}/fd/0") == os.devnull


@pytest.mark.slow
def test_a_gpu_job(engine: Engine, podman: Podman, tmp_path: Path) -> None:
    """With the stand-in for the driver."""
    fakes = fake_gpu.build(tmp_path / "fakes")
    (smi := tmp_path / "nvidia-smi").write_text(
        f"#!/bin/sh\necho {fake_gpu.GPU}, Fake 1, 1024, 0, 1024, Disabled\n"
    )
    smi.chmod(0o755)
    engine.environment |= {
        "CW_SNAPSHOT_LIBCUDA": str(fakes["driver"]),
        "FAKE_CUDA_GPUS": f"{fake_gpu.GPU}=1073741824",
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }
    with fake_gpu.device(tmp_path / "gpu") as device:
        given = {"volumes": [f"{fakes['job']}:/job:ro"], "options": [f"--device={device}:/dev/nvidia0"]}
        old = podman.run(["/job", "/dev/nvidia0", fake_gpu.KIB, 50000], env={"RANK": "0"}, **given)
        new = podman.run(WAITS, **given)
    old.await_log("0 2 ")
    engine.ok("take", "--pid", str(old.pid), "job", "--gpu")
    old.await_log(f"0 {len(whole_lines(old.logs())) + 3} ")
    fake_gpu.assert_undisturbed(whole_lines(old.logs()))
    old.remove()
    engine.ok(*into(new))
    assert eventually("it trains", lambda: fake_gpu.steps_of(whole_lines(new.logs())))[0] > 2

"""cw-standby --pod at its stop signal and at its job's exit. The test plays the driver and the agent."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.node.jobs.pod_probes import ProbeOverride
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import program
from tests.support.engine import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a pid namespace needs root")

RUN = ["item --run=a", "item --stay", "run 0"]
HANGS = ()
_JOB = "trap 'echo >signalled; exit $0' TERM; echo >>starts; "
_JOB += "until [ -e end ]; do sleep 0.02; done; rm end; exit $0"


class WrappedPod:
    """`answers` has the messages that answer each kind of question, of the driver or of the agent."""

    def __init__(self, stack):
        self.answers = {"start": RUN, "adopt": ["recorded", "done"], "notice": HANGS, "exit": ["pass"]}
        self.questions = {}
        self._stack = stack
        Path("pod").mkdir()
        shutil.copy(program("cw-standby"), "pod")
        threads = stack.enter_context(ThreadPoolExecutor())
        for path in ("pod/driver.sock", "standby.sock"):
            listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            listener.bind(path)
            listener.listen()
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
            threads.submit(self._serve, listener)

    def _serve(self, listener):
        with ExitStack() as connections:
            while True:
                connection = connections.enter_context(listener.accept()[0])
                head, *fields = connection.recv(16384).decode().split("\0")
                kind = head.split()[1]
                messages = self.answers.get(kind, ["none"])
                with suppress(OSError):
                    for message in messages:
                        connection.send(message.encode())
                self.questions.setdefault(kind, fields)
                if messages and not messages[-1].startswith("hold"):
                    connection.close()

    def start(self, status, prefix=()):
        # Only a signal from outside its pid namespace is the runtime's.
        words = ["unshare", "--pid", "--mount-proc", "--kill-child", *prefix, "pod/cw-standby", "--pod=30s"]
        words += ["--grace=300s", "--", "sh", "-c", _JOB, str(status)]
        self.process = self._stack.enter_context(subprocess.Popen(words))
        self._stack.callback(self.process.kill)
        eventually("it is adopted", lambda: "adopt" in self.questions and Path("starts").exists())
        time.sleep(0.6)  # by then it has read the agent's `recorded`

    def send_stop_signal(self):
        pid = self.process.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGTERM)

    def stop(self):
        """Send the stop signal, and return the seconds until the job has it."""
        began = time.time()
        self.send_stop_signal()
        eventually("the job has its signal", Path("signalled").exists)
        return Path("signalled").stat().st_mtime - began


@pytest.fixture
def pod(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield WrappedPod(stack)


@pytest.mark.parametrize(
    ("driver", "agent"),
    [(["hold 9 1.0 0"], ["hold 60"]), (["note away"], ["hold 1.0"])],
    ids=["the driver's", "the agent's"],
)
def test_the_signal_is_held_until_the_limit_and_no_longer(pod, driver, agent):
    pod.answers |= {"term": driver, "notice": agent}
    pod.start(0)
    assert 0.9 < pod.stop() < 3
    assert "signal=15" in pod.questions["term"]


@pytest.mark.merge
def test_the_signal_is_delivered_if_driver_and_agent_hang(pod):
    pod.answers["term"] = HANGS
    pod.start(0)
    assert 4.9 < pod.stop() < 7.5


@pytest.mark.parametrize(
    ("word", "status", "seen"), [("return", 0, 143), ("return", 1, 143), ("return", 42, 42), ("pass", 0, 0)]
)
def test_a_handlers_exit_completes_no_run_that_returns(pod, word, status, seen):
    pod.answers |= {"term": [f"{word} 1 0 0"], "exit": [word]}
    pod.start(status)
    assert pod.stop() < 3
    assert pod.process.wait(30) == seen


def test_a_handlers_exit_completes_no_run_while_the_driver_has_no_answer(pod):
    pod.answers |= {"term": ["note away"], "exit": ["note away"], "notice": ["hold 0.1"]}
    pod.start(0)
    pod.stop()
    assert pod.process.wait(30) == 143


@pytest.mark.merge
def test_a_rank_that_exits_while_its_signal_is_held_completes_no_run_without_an_answer(pod):
    pod.answers |= {"term": ["note away"], "exit": ["note away"], "notice": ["hold 4"]}
    pod.start(0)
    pod.send_stop_signal()
    eventually("it holds the signal", lambda: "notice" in pod.questions)
    Path("end").touch()
    assert pod.process.wait(90) == 143


def test_a_rank_that_stops_with_its_evicted_peer_does_not_succeed(pod):
    pod.answers["exit"] = ["note the first request fails"]
    pod.start(0)
    Path("end").touch()
    eventually("it asks", lambda: "exit" in pod.questions)
    pod.answers["exit"] = ["return"]
    assert pod.process.wait(30) == 143
    assert "returns=" in pod.questions["ended"]


@pytest.mark.parametrize("is_excused", [False, True])
def test_a_failure_stands_at_a_start_from_the_top_unless_it_is_excused(pod, is_excused):
    pod.start(3)
    pod.answers |= {"ended": ["has-run", "again"], "start": ["item --excused"] * is_excused + RUN}
    Path("end").touch()
    if is_excused:
        eventually("it starts again", lambda: Path("starts").read_text() == "\n\n")
    else:
        assert pod.process.wait(30) == 3


def test_an_excused_failure_becomes_143_if_the_start_needs_a_new_container(pod):
    pod.start(3)
    pod.answers |= {"ended": ["has-run", "again"], "start": ["item --excused", "over"]}
    Path("end").touch()
    assert pod.process.wait(30) == 143


def test_under_our_failure_policy_a_handlers_exit_completes_no_job(pod):
    pod.answers |= {"start": ["item --added-policy", *RUN], "term": ["pass 1 0 0"]}
    pod.start(0)
    pod.stop()
    assert pod.process.wait(30) == 143


@pytest.mark.parametrize(("options", "status"), [([], 42), (["--must-resume"], 3)])
def test_without_access_to_the_driver_a_pod_starts_unless_it_must_resume(pod, options, status):
    Path("pod/driver.sock").chmod(0)
    words = ["unshare", "--pid", "--mount-proc", "--kill-child", "setpriv", "--bounding-set=-dac_override"]
    words += ["pod/cw-standby", "--pod=30s", *options, "--", "sh", "-c", "exit 42"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == status
    assert ("can't resume" in done.stderr) == bool(options)


@pytest.mark.slow
def test_a_pod_that_must_resume_outwaits_a_silent_driver(pod):
    pod.answers["start"] = ["none"]
    words = [
        "unshare",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "pod/cw-standby",
        "--pod=30s",
        "--must-resume",
    ]
    with subprocess.Popen([*words, "--", "true"], stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("goes on waiting" in line for line in process.stderr)
            pod.answers["start"] = ["item --refused", "over"]
            assert process.wait(60) == 3
        finally:
            process.kill()


def test_a_pod_whose_job_has_run_says_so_when_it_asks_again(pod):
    pod.answers["ended"] = ["saved", "again"]
    pod.start(137)
    assert "has-run=" not in pod.questions.pop("start")
    pod.answers["start"] = ["over"]
    Path("end").touch()
    assert pod.process.wait(30) == 143
    assert "has-run=" in pod.questions["start"]


def start_for_probes(pod):
    # Probes find the wrapper by its root folder, which it must not share with other tests.
    own_root = (
        'mkdir usr proc; mount -R /usr usr; mount -R /proc proc; cp -P /bin /lib* .; exec chroot . "$@"'
    )
    pod.start(9, ["sh", "-c", own_root, "sh"])
    return Path(f"/proc/{pod.process.pid}/task/{pod.process.pid}/children").read_text().strip()


def probe(wrapper, startup, command):
    enter = ["nsenter", "--pid", "--root", "--wd", "--target", wrapper]
    return subprocess.call([*enter, "pod/cw-standby", "--probe", "30", str(startup), "2", "exec", command])


@pytest.mark.slow
@pytest.mark.parametrize("has_started", [False, True])
def test_a_take_does_not_cut_short_the_time_for_a_jobs_start(pod, has_started):
    wrapper = start_for_probes(pod)
    assert probe(wrapper, 0, "true" if has_started else "false") == (not has_started)
    excuse = ProbeOverride()
    key = process_key(int(wrapper), procfs.read_stat(int(wrapper)).starttime)
    excuse.begin(SimpleNamespace(standby=key, labels={RUN_LABEL: "run"}))
    assert probe(wrapper, 0, "false") == 0
    excuse.end()
    time.sleep(0.2)
    assert probe(wrapper, 1800, "false") == has_started


@pytest.mark.parametrize(("results", "has_failed"), [("false false", True), ("false true false", False)])
def test_a_job_that_the_kubelet_ends_for_its_probe_has_failed_and_is_not_saved(pod, results, has_failed):
    pod.answers |= {"term": ["return 1 0 0"], "ended": ["has-run", "none"]}
    wrapper = start_for_probes(pod)
    for result in results.split():
        assert probe(wrapper, 0, result) == (result == "false")
    time.sleep(0.1)
    pod.stop()
    assert pod.process.wait(30) == 9
    assert ("term" not in pod.questions, "leaving=" not in pod.questions["ended"]) == (has_failed, has_failed)


@pytest.mark.parametrize("answer", ["run 0", "plain", "exec"])
def test_the_job_has_the_pods_terminal_as_its_own(pod, answer):
    pod.answers["start"] = [answer]
    script = "trap 'exit 7' INT; echo ready >/dev/tty; while :; do sleep 0.02; done"
    words = ["unshare", "--pid", "--mount-proc", "--kill-child", "setsid", "--ctty", "pod/cw-standby"]
    master, slave = os.openpty()
    with os.fdopen(master, "r+b", 0) as terminal, os.fdopen(slave, "rb") as pods_end:
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), pods_end)
        with subprocess.Popen([*words, "--pod=30s", "--", "sh", "-c", script], **streams) as process:
            try:
                assert terminal.readline() == b"ready\r\n"
                terminal.write(b"\x03")
                assert process.wait(30) == 7
            finally:
                process.kill()
    assert "term" not in pod.questions, "Ctrl-C is no stop signal"

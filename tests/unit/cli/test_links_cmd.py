"""`links` shows what the net plugins of a job's processes tell. This process plays the job."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cw_snapshot.cli import links_cmd
from cw_snapshot.cli.base.user_rules import OnlyForRootError, check
from cw_snapshot.cli.main import main
from cw_snapshot.coordinator.diagnostics.fabric import monitor
from cw_snapshot.coordinator.diagnostics.links.straggler_rules import Straggler
from cw_snapshot.coordinator.node.monitoring.nic_usage import NicUse, rates
from cw_snapshot.coordinator.node.topics import is_for_users
from cw_snapshot.coordinator.protocol.messages.probes import PROBE_READ
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from cw_snapshot.snapshot.files.records import FileRecord
from tests.nccl_net_c.conftest import Pair
from tests.support.cli.fixtures import Run
from tests.support.engine import eventually
from tests.support.fabric_verdicts import verdict


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setenv("CWSNAP_NET_IFNAME", "=lo")
    monkeypatch.setenv("CWSNAP_NET_LANES_PER_NIC", "2")
    monkeypatch.setattr(JobStore, "running", lambda *_: SimpleNamespace(root_pid=os.getpid()))
    pair = Pair()
    yield pair
    pair.close()


def test_links_of_a_job(run: Run, pair: Pair) -> None:
    pair.carry(b"x" * 500_000)
    (link,) = run("links", "job", "--json").json["links"]
    assert (link["pid"], link["nic"], link["node"]) == (os.getpid(), "lo", "-")
    assert (link["sent"], link["received"], link["failures"]) == (500_000, 500_000, 0)
    assert 2 <= link["lanes_up"] <= link["lanes"] == 4
    text = run("links", "job").out
    assert "488.3 KiB" in text
    assert "LAST EVENT" in text.splitlines()[0]


def test_watching_shows_rates(run: Run, pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = iter(range(2))

    def pause(_: float) -> None:
        if next(rounds, None) is None:
            raise KeyboardInterrupt
        pair.carry(b"x" * 500_000)

    monkeypatch.setattr(links_cmd, "time", SimpleNamespace(sleep=pause, monotonic=time.monotonic))
    done = run("links", "job", "--watch")
    assert done.out.count("LAST EVENT") == 3
    assert "iB/s" in done.out


@pytest.fixture
def probes(run: Run, state: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Reads the probes for the job `train`, whose nodes n1 and n2 report no links."""
    run("status")
    ClusterJobStore(state).save(ClusterJob("train", 0, ["n1", "n2"], ["x"], "2026-01-02T03:04:05+00:00"))
    handle = SimpleNamespace(link_counters=lambda: ({}, []), straggler=lambda _: Straggler("none"))
    monkeypatch.setattr(links_cmd, "find_job", lambda *_: handle)
    monkeypatch.setattr(monitor, "read_verdict", read := Mock(return_value=verdict(["spine2 -> leaf1"])))
    return read


def test_the_verdict_of_the_probes_comes_last(run: Run, probes: Mock) -> None:
    assert (
        run("links", "train", "--last", "9s").out.splitlines()[-1].startswith("faulty link spine2 -> leaf1")
    )
    assert probes.call_args.args[1:] == (9, ["n1", "n2"])
    assert run("links", "train", "--json").json["network"]["faults"][0]["link"]["target"] == "leaf1"
    probes.return_value = None
    assert run("links", "train").out.splitlines()[-1] == "the job waits for: nobody"


def test_probes_that_cant_be_read_fail_nothing(run: Run, probes: Mock) -> None:
    probes.side_effect = KeyError("flows")
    text, document = run("links", "train"), run("links", "train", "--json")
    assert (text.code, document.code, document.json["network"]) == (0, 0, None)
    assert "probes can't be read: KeyError" in text.out.splitlines()[-1]
    assert "probes can't be read" in document.err


def test_watching_does_not_wait_for_the_probes(
    run: Run, probes: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown, rounds = threading.Event(), iter(range(2))
    probes.side_effect = lambda *_: shown.wait(60) and probes.return_value
    made = monitor.FabricMonitor(probes)
    monkeypatch.setattr(links_cmd, "_probes_of", lambda *_: made)
    monkeypatch.setattr(links_cmd, "_PROBES_PERIOD", timedelta(days=1))

    def pause(_: float) -> None:
        if (number := next(rounds, None)) is None:
            raise KeyboardInterrupt
        if number:
            shown.set()
            eventually("they are read", lambda: made.newest.verdict)

    monkeypatch.setattr(links_cmd, "time", SimpleNamespace(sleep=pause, monotonic=time.monotonic))
    screens = run("links", "train", "--watch").out.split("LAST EVENT")[1:]
    assert ["faulty link" in screen for screen in screens] == [False, False, True]


def test_only_root_learns_of_the_clusters_network() -> None:
    """The verdict names other users' nodes and the switches."""
    for words in (["links", "alice.job"], ["network", "probe"], ["status-page"]):
        with pytest.raises(OnlyForRootError):
            check(main, words, ["alice"], nodes=True)
    assert not is_for_users(PROBE_READ)


def test_where_the_plugin_is(run: Run) -> None:
    assert Path(run("network", "plugin-path").out.strip()).is_file()
    assert run("links").code == 2


def test_the_plugin_has_rccls_name_too(run: Run) -> None:
    usual, rccl = (Path(run("network", "plugin-path", *more).out.strip()) for more in ([], ["--rccl"]))
    assert rccl == usual.with_name("librccl-net-cwsnap.so") and rccl.read_bytes() == usual.read_bytes()
    assert FileRecord(1, str(rccl), os.O_RDONLY, 0, 1, 0o644).is_own_binary, "snapshots store it"
    assert run("network", "plugin-path", "--rccl", "--profiler").code == 2


def test_a_job_without_the_plugin(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobStore, "running", lambda *_: SimpleNamespace(root_pid=os.getpid()))
    done = run("links", "job")
    assert (done.code, "no process of this job uses the net plugin" in done.err) == (0, True)


def test_jobs_that_do_not_run(run: Run, ended_job: JobRecord) -> None:
    assert run("links", "done").code == 6
    assert run("links", "nobody").code == 6
    assert run("links", "done", "--watch", "--json").code == 2


def test_a_closed_communicator_makes_no_negative_rate() -> None:
    def use(sent: int) -> NicUse:
        return NicUse("n1", 0, 7, "eth0", 1, 1, sent, 0, 10, 0, "", -1)

    key = ("n1", 7, "eth0")
    assert rates([use(100)], [use(300)], 2.0) == {key: 100.0}
    assert rates([use(100)], [use(10)], 2.0) == {key: 0.0}


def test_where_the_profiler_is(run: Run) -> None:
    path = Path(run("network", "plugin-path", "--profiler").out.strip())
    assert path.is_file()
    assert "profiler" in path.name


def test_without_the_profiler_the_verdict_is_unknown(run: Run, pair: Pair) -> None:
    pair.carry(b"x" * 500_000)
    found = run("links", "job", "--json").json["waits_for"]
    assert (found["kind"], found["node"]) == ("unknown", None)
    assert "NCCL_PROFILER_PLUGIN" in found["evidence"][0]


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("", "two nodes"),
        ("--nodes a", "two nodes"),
        ("--nodes a,b --factor nan", "more than 1"),
        ("--nodes a,b --within soon", "--within"),
    ],
)
def test_wrong_usage(run: Run, words: str, why: str) -> None:
    done = run("network", "test", *words.split())
    assert (done.code, why in done.err) == (2, True), done.err

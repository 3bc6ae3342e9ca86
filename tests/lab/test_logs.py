"""A defect on a node can be traced from the machine that has commanded it."""

from __future__ import annotations

import json
import re
import tarfile
from pathlib import Path

import pytest
import zstandard

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentCall, Cluster
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.errors import CwError
from cw_snapshot.lab import labs, namespaces
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine
from tests.support.lab.agents import refused

pytestmark = [pytest.mark.lab, pytest.mark.root]


def test_a_report_has_the_tracebacks_and_phases_of_all_nodes(
    engine: Engine, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_LOG_LEVEL", "debug")  # for the agents
    lab = make_lab(nodes=3, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    debug = engine.environment | {"CW_SNAPSHOT_LOG_LEVEL": "debug", "PLAIN_NAME": "Hunter2Hunter2"}
    engine.ok("run", "--job-id", "idle", "--nodes", "n1", "--", "sleep", "600", env=debug, cwd=Path("/"))
    take = engine.ok("take", "idle", "--json", env=debug)
    assert take.json["snapshot"]
    [operation] = re.findall(r"INFO take\[\d+\] (\S+) \S+ phase stop begins", take.err)
    assert re.search(rf"{operation} \S+ call Operate to n1", take.err)

    # No coordinator sends damaged JSON, so neither the agent nor its worker expects it.
    with Cluster.load(lab.cluster_file).connect(["n2"]) as clients:
        with pytest.raises(CwError, match="Internal error"):
            AgentCall(clients["n2"], "Ask", wire.Question(topic="trees", json="{"), CALL_TIMEOUT)()
        restore = wire.BeginRestore(snapshot="s", manifest="m", whereabouts="{", files="refuse", record="{}")
        restore.job_addresses = zstandard.compress(json.dumps([[[], []]] * 5).encode())
        begin = wire.Begin(epoch=1, operation=operation, job="idle", restore=restore)
        assert refused(clients["n2"], begin).code == "internal"
    namespaces.kill_processes([lab.node("n3").namespace], labs._KILL_TIMEOUT)

    report = engine.ok("report", operation, "--output", "report.tar.gz", "--json").json
    with tarfile.open(engine.folder / "report.tar.gz") as archive:
        nodes = {
            member.name.partition("/nodes/")[2]: archive.extractfile(member).read().decode()
            for member in archive
        }
    errors = nodes["n2/errors.log"]
    assert re.search(r'node/agent.py", line \d+, in ask', errors)
    assert re.search(rf'ERROR worker\[\d+\] {operation} .*\n(  .*\n)*.*node/worker.py", line \d+', errors)
    assert re.search(rf"worker\[\d+\] {operation} \S+ phase stop begins", nodes["n1/all.log"])
    assert "n1/errors.log" not in nodes
    assert "does not answer" in report["missing"]["nodes/n3"]
    logs = [engine.state / "logs/all.log", *lab.folder.glob("nodes/*/logs/all.log")]
    assert len(logs) > 2 and not [log for log in logs if "Hunter2" in log.read_text()]

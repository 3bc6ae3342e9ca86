"""What will refuse a job's takes, or put it on TCP, is said at its start."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support import fake_gpu
from tests.support.engine import Engine
from tests.support.users import Users

pytestmark = pytest.mark.root

STRICT = {"CW_SNAPSHOT_STRICT_START": "1"}
MARKUP = "<img src=x>\x1b[31m"
SLEEP = ("--", "sleep", "600")


def codes(record: dict) -> list[str]:
    return [finding["code"] for finding in record["start_findings"]]


def test_a_finding_is_printed_kept_and_shown(engine: Engine, tmp_path: Path) -> None:
    healthy = engine.ok("run", "--job-id", "healthy", "--json", *SLEEP, env=engine.environment | STRICT)
    assert (codes(healthy.json), "warning" in healthy.err) == ([], False)
    given = engine.environment | {"CUDA_VISIBLE_DEVICES": MARKUP}
    assert "add --gpu" in engine.ok("run", "--job-id", "odd", *SLEEP, env=given).err

    jobs = engine.ok("ps", "--json").json["jobs"]
    assert {job["id"]: codes(job) for job in jobs} == {"healthy": [], "odd": ["gpu"]}
    (warning,) = [line for line in engine.ok("ps").err.splitlines() if line.startswith("warning")]
    assert warning.startswith("warning: job odd: ")
    assert "<img src=x>?[31m" in warning
    engine.ok("status-page", "--output", page := tmp_path / "page.html")
    assert "CUDA_VISIBLE_DEVICES=&lt;img src=x&gt;" in page.read_text()
    assert "<img" not in page.read_text()

    record = engine.store.folder("odd") / "job.json"
    older = json.loads(record.read_text())
    del older["start_findings"]
    record.write_text(json.dumps(older))
    assert engine.store.running("odd").start_findings == []


@pytest.mark.parametrize("command", ["run", "resume-or-run"])
def test_the_setting_refuses_before_anything_starts(engine: Engine, command: str) -> None:
    given = engine.environment | STRICT | {"CUDA_VISIBLE_DEVICES": "0"}
    done = engine.run(command, "--job-id", "odd", "--json", "--", "true", env=given)
    assert (done.code, done.json["code"]) == (3, "start-refused")
    assert "add --gpu" in done.json["evidence"][0]
    assert engine.store.names() == []


@pytest.mark.slow  # tests/lab has the same on nodes
def test_a_restore_looks_at_the_new_place(engine: Engine, tmp_path: Path) -> None:
    engine.environment |= fake_gpu.Machine(tmp_path / "gpus", 1).environment | {"SYSFS_PATH": str(tmp_path)}
    engine.environment["NCCL_NET_PLUGIN"] = "none"
    words = ("resume-or-run", "--job-id", "llama", "--gpu", "--detach", "--json", *SLEEP)
    assert codes(engine.ok(*words).json) == []
    engine.ok("take", "llama", "--stop")
    (device := tmp_path / "class/infiniband_verbs/uverbs0").mkdir(parents=True)
    refused = engine.run(*words, env=engine.environment | STRICT)
    assert (refused.code, refused.json["code"], engine.running()) == (3, "start-refused", [])
    resumed = engine.ok(*words)
    assert (bool(resumed.json["snapshot"]), codes(resumed.json)) == (True, ["rdma-tcp"])
    assert "leave NCCL_NET_PLUGIN unset" in resumed.err
    engine.ok("take", "llama", "--stop")
    device.rmdir()
    assert codes(engine.restore("latest:llama")) == engine.store.running("llama").start_findings == []


@pytest.mark.slow
def test_a_user_can_turn_the_setting_on_but_not_off(engine: Engine) -> None:
    words, given = ("run", "--job-id", "nobody.odd", "--", "true"), ("env", "CUDA_VISIBLE_DEVICES=0")
    users = Users(engine)
    assert users.run(*words, around=(*given, "CW_SNAPSHOT_STRICT_START=1")).code == 3
    assert "add --gpu" in users.ok(*words, around=given).err
    engine.end_others()
    engine.environment |= STRICT
    assert Users(engine).run(*words, around=(*given, "CW_SNAPSHOT_STRICT_START=0")).code == 3

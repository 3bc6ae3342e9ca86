"""From a node's sensors to health issues, with stand-ins for NVML and InfiniBand's sysfs."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.health_nvml import LIBRARY
from cw_snapshot.coordinator.node.monitoring.health import NodeSensors, SensorHistory
from cw_snapshot.coordinator.node.monitoring.nic_counters import rdma_ports
from cw_snapshot.coordinator.policy.config.model import MigrateConfig
from cw_snapshot.coordinator.policy.healing.health_issues import (
    issues_from_readings,
    unchecked_warnings,
)
from cw_snapshot.coordinator.protocol.messages.topics import HealthAnswer
from tests.support.coordinator.health_issues import build_nvml

RULES = MigrateConfig(on=["gpu", "nic"])
PATIENT = timedelta(seconds=60)


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_nvml(tmp_path_factory.mktemp("nvml"))


@pytest.fixture
def sensors(library: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[NodeSensors]:
    monkeypatch.setenv(LIBRARY, str(library))
    monkeypatch.setenv("FAKE_NVML", str(tmp_path))
    made = NodeSensors(PATIENT)
    yield made
    made.driver.close()


def read(sensors: NodeSensors, stay: float = 600) -> HealthAnswer:
    return sensors.read(["gpu"], 600, stay)


def judge(readings: HealthAnswer, failed: bool = False) -> str:
    found = issues_from_readings("n", readings, RULES, failed=failed)
    return "; ".join("fatal " * s.fatal + s.evidence for s in found)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("pending", 1, "GPU 1: a row remap is pending"),
        ("failed", 1, "GPU 1: a row remap has failed"),
        ("ecc", 999, ""),
        ("ecc", 1000, "GPU 1: 1000 corrected ECC errors within 10 min"),
        ("action", 4, "GPU 1: the driver asks for a drain and reset"),
        ("xid", 31, ""),
        ("xid", 92, "GPU 1: Xid 92, many single-bit errors"),
        ("xid", 79, "fatal GPU 1: Xid 79, fell off the bus"),
        ("status", 15, "fatal GPU 1: the driver has lost the GPU"),
    ],
)
def test_gpu_signs(sensors: NodeSensors, tmp_path: Path, name: str, value: int, expected: str) -> None:
    assert judge(read(sensors)) == ""
    (tmp_path / name).write_text(str(value))
    assert judge(read(sensors)) == judge(read(sensors)) == expected


@pytest.mark.parametrize(("status", "lost"), [(4, False), (8, True), (11, True), (15, True), (999, True)])
def test_a_gpu_without_a_handle(sensors: NodeSensors, tmp_path: Path, status: int, lost: bool) -> None:
    (tmp_path / "handle").write_text(str(status))
    assert judge(read(sensors)) == "fatal GPU 1: the driver has lost the GPU" * lost


@pytest.mark.parametrize(
    ("era", "limit", "warning"),
    [
        (0, None, ""),
        (1, None, ""),
        (2, None, "set `gpu_temperature`"),
        (2, 85, ""),
        (3, 85, "no temperature"),
    ],
)
def test_a_heat_check_without_numbers_says_so(
    sensors: NodeSensors, tmp_path: Path, era: int, limit: int | None, warning: str
) -> None:
    (tmp_path / "era").write_text(str(era))
    readings = read(sensors)
    lines = list(unchecked_warnings(readings, MigrateConfig(on=["gpu"], gpu_temperature=limit)))
    assert ["GPU 1 " in line and warning in line for line in lines] == [True] * bool(warning)
    assert not readings["problems"], "that would rule the node out as a spare"


@pytest.mark.parametrize("era", [0, 1], ids=["threshold", "margin"])
def test_heat_must_last(sensors: NodeSensors, tmp_path: Path, era: int) -> None:
    (tmp_path / "era").write_text(str(era))
    found = []
    for degrees in (99, 99, 60, 91, 90, 92):
        (tmp_path / "heat").write_text(str(degrees))
        found.append(judge(read(sensors, stay=0)))
    assert found == [*[""] * 5, "GPU 1: 90 °C, the limit is 89 °C"]


def test_a_driver_that_hangs_or_crashes_spares_the_agent(sensors: NodeSensors, tmp_path: Path) -> None:
    (tmp_path / "hang").write_text("1")
    sensors.limit = timedelta(milliseconds=50)
    assert not read(sensors)["complete"]
    assert sensors.driver.asked is not None
    sensors.driver.asked -= 30
    assert judge(read(sensors)).startswith("fatal NVML has hung")
    (tmp_path / "hang").rename(tmp_path / "crash")
    sensors.limit = PATIENT
    assert read(sensors)["problems"] == ["NVML crashes its caller"]
    (tmp_path / "crash").unlink()
    assert len(read(sensors)["gpus"]) == 2


def test_without_nvml(sensors: NodeSensors, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(LIBRARY, str(tmp_path / "none.so"))
    assert "NVML can't be loaded" in read(sensors)["problems"][0]


def test_infiniband(tmp_path: Path) -> None:
    port, history = tmp_path / "mlx5_0/ports/1", SensorHistory()
    (port / "counters").mkdir(parents=True)
    (port / "counters/port_rcv_errors").write_text("N/A (no PMA)\n")

    def at(now: float, state: str, downed: int, errors: int) -> str:
        for name, value in (
            ("state", state),
            ("counters/link_downed", downed),
            ("counters/symbol_error", errors),
        ):
            (port / name).write_text(f"{value}\n")
        nics = [history.nic(nic, now, 600) for nic in rdma_ports(tmp_path)]
        return judge({"nics": nics})

    assert at(0, "1: DOWN", 50, 9000) == at(100, "1: DOWN", 50, 9000) == "", "unused, with an old past"
    assert at(110, "4: ACTIVE", 52, 9000) == at(120, "4: ACTIVE", 0, 0) == ""
    assert at(130, "4: ACTIVE", 1, 0) == "mlx5_0:1 lost its carrier 3 times within 10 min"
    assert at(9000, "4: ACTIVE", 9, 0) == "", "nobody knows when these happened"
    assert at(9010, "1: DOWN", 10, 1000) == "mlx5_0:1 had 1000 errors within 10 min"
    assert at(9700, "1: DOWN", 10, 1000) == "mlx5_0:1 has had no carrier for 690 s"


def test_a_nic_that_loses_its_address_with_its_carrier(monkeypatch: pytest.MonkeyPatch) -> None:
    sensors = NodeSensors()

    def down(flags: list[str], addresses: list[dict[str, str]]) -> list[bool]:
        stats = {"rx": {"errors": 0}, "tx": {"errors": 0}}
        links = [{"ifname": "eth1", "flags": flags, "addr_info": addresses, "stats64": stats}]
        done = subprocess.CompletedProcess([], 0, json.dumps(links).encode())
        monkeypatch.setattr(subprocess, "run", lambda *_, **__: done)
        nics = sensors.read(["nic"], 600, 0)["nics"]
        return [nic["down_for"] is not None for nic in nics if nic["name"] == "eth1"]

    assert down(["UP"], []) == [], "never used"
    assert down(["UP", "LOWER_UP"], [{"scope": "global"}]) == [False]
    assert down(["UP"], []) == [True]
    assert down([], []) == [], "switched off"
    assert down(["UP", "LOWER_UP"], []) == [], "no longer used"
    assert down(["UP"], []) == []

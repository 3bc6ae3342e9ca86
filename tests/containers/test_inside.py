"""cw-snapshot itself in a podman container: with four capabilities beside its job, or as a node's agent."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.runtimes import lookup
from tests.install.roots import run
from tests.support.containers.runtimes import Box, Podman
from tests.support.engine import COMMAND, COUNTER, Engine, consecutive, eventually, whole_lines

pytestmark = pytest.mark.root
THREE = "--cap-add=SYS_ADMIN,SYS_PTRACE,NET_ADMIN"
FOUR = f"{THREE},SYS_TIME"
UNCONFINED = ("--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined")
FIND = """
import json, sys
from cw_snapshot.snapshot.runtimes.lookup import by_name, job_root, of_pid
found = [of_pid(job_root(by_name(name))) for name in sys.argv[1:]]
print(json.dumps([[one.to_json(), (one.upper / "mark").exists()] for one in found]))
"""


def installed(podman: Podman, engine: Engine, command: list[object], *options: str) -> Box:
    """A container with this machine's programs, and a state directory that ends with it."""
    programs = {"/usr", sys.base_prefix, sys.prefix, str(Path(__file__).parents[2])}
    volumes = {folder: f"{folder}:ro" for folder in programs} | {engine.repository: "/repository"}
    return podman.run(
        command, volumes=volumes, env={"CW_SNAPSHOT_REPOSITORY": "/repository"}, options=options
    )


@pytest.mark.parametrize(
    ("options", "failures"),
    [
        ((FOUR, *UNCONFINED), []),
        ((FOUR, UNCONFINED[1]), ["seccomp"]),
        ((THREE, *UNCONFINED), ["cap-sys-time"]),
    ],
    ids=["enough", "seccomp", "no-sys-time"],
)
def test_doctor_names_what_is_missing_and_nothing_else(podman, engine, options, failures):
    box = installed(podman, engine, [COMMAND, "doctor", "--json"], *options)
    box.wait()
    findings = json.loads(box.logs())["findings"]
    failed = [found["code"] for found in findings if found["severity"] == "refusal"]
    # criu's own check may fail as a result.
    assert [code for code in failed if not failures or code != "criu-check"] == failures, findings
    assert "CHECKPOINT_RESTORE is missing" not in box.logs()


def test_doctor_does_not_blame_the_kernel_for_a_default_container(podman, engine):
    box = installed(podman, engine, [COMMAND, "doctor"])
    assert box.wait() == ExitCode.FAILURES
    assert "run cw-snapshot on the node" in box.logs()
    assert "newer kernel" not in box.logs()
    assert "load the module" not in box.logs()


def test_the_root_of_a_user_namespace_is_not_root():
    check = (
        "from cw_snapshot.snapshot.preflight.machine.machine_checks import check_root\n"
        "print(check_root().what)"
    )
    assert "in a user namespace" in run("unshare", "--map-root-user", sys.executable, "-c", check)


@pytest.mark.slow
def test_four_capabilities_save_a_job_for_the_next_container(podman, engine):
    command = [
        COMMAND,
        "resume-or-run",
        "--job-id",
        "job",
        "--on-signal",
        "TERM",
        "--notice-period",
        "200s",
        "--",
    ]

    def numbers(box: Box) -> list[str]:
        return list(filter(str.isdigit, whole_lines(box.logs())))

    def one_life() -> list[str]:
        box = installed(podman, engine, [*command, sys.executable, "-c", COUNTER], FOUR, *UNCONFINED)
        eventually("it counts", lambda: len(numbers(box)) > 3 or not box.running())
        assert box.stop(200) == 75, box.logs()
        return numbers(box)

    assert consecutive(one_life() + one_life())


@pytest.mark.slow
def test_a_privileged_pod_finds_the_containers_of_its_node(podman, containerd, engine):
    command = ["tini", "--", "sh", "-c", "touch /mark; echo ready; exec sleep infinity"]
    boxes = [runtime.run(command) for runtime in (podman, containerd)]
    for box in boxes:
        box.await_log("ready")
    find = [sys.executable, "-c", FIND, *(box.name for box in boxes)]
    agent = installed(podman, engine, find, FOUR, *UNCONFINED, "--pid=host", "--cgroupns=private")
    assert agent.wait() == 0, agent.logs()
    assert json.loads(agent.logs()) == [[lookup.of_pid(box.pid).to_json(), True] for box in boxes]

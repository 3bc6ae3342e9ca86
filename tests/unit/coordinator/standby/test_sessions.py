"""What libcwsession.so adds where a daemon starts a rank. Python plays the daemons, under their names."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.kubernetes.driver import sessions
from cw_snapshot.snapshot.files.library_builds import SESSION_LIBRARY
from cw_snapshot.snapshot.native import native_dir

LIBRARY = native_dir() / SESSION_LIBRARY
HOOK = "/.cw-snapshot/same-step/site"
ADDED = {"CWSNAP_NCCL_OFFER": "NCCL_HOSTID=job-1,A=0", "PYTHONPATH": HOOK, "TORCH_SETTING": "1"}
OF_CONTAINER = sessions.with_sessions({"SECRET": "1", **ADDED}, ADDED, LIBRARY)
_EXECUTES = "import json, os, sys; os.execve('/usr/bin/env', ['env'], json.loads(sys.argv[1]))"


def started_by(daemon: str, given: dict[str, str]) -> dict[str, str]:
    """Return the variables of a program that the daemon executes with these."""
    words = [daemon, "-S", "-c", _EXECUTES, json.dumps(given)]
    environment = OF_CONTAINER | {"PYTHONHOME": sys.base_prefix}
    output = subprocess.check_output(words, executable=sys.executable, env=environment, text=True)
    return dict(line.split("=", 1) for line in output.splitlines())


@pytest.mark.parametrize("daemon", ["/usr/sbin/sshd", "sshd-session"])
def test_a_session_gets_our_variables_and_no_others(daemon):
    expected = {name: value for name, value in OF_CONTAINER.items() if name != "SECRET"}
    assert started_by(daemon, {"USER": "a"}) == {"USER": "a", **expected}


def test_other_programs_are_obeyed():
    assert started_by("python3", {"USER": "a"}) == {"USER": "a"}


def test_what_the_launcher_forwards_is_kept_unless_it_is_ours():
    forwarded = {
        "CWSNAP_NCCL_OFFER": "NCCL_HOSTID=job-0",
        "PYTHONPATH": f"{HOOK}:/code",
        "LD_PRELOAD": "/.cw-snapshot/builds/other/libcwnccl.so libm.so.6",
        "TORCH_SETTING": "0",
    }
    rank = started_by("orted", forwarded)
    expected = [ADDED["CWSNAP_NCCL_OFFER"], f"{HOOK}:/code", f"{LIBRARY}:libm.so.6", "0"]
    assert [rank[name] for name in forwarded] == expected


def test_a_sanitizer_stays_first():
    assert started_by("prted", {"LD_PRELOAD": "/no/libasan.so"})["LD_PRELOAD"] == f"/no/libasan.so:{LIBRARY}"


def test_hydra_changes_its_own_variables_and_calls_execvp(tmp_path):
    proxy = tmp_path / "hydra_pmi_proxy"
    proxy.write_bytes(Path("/usr/bin/env").read_bytes())
    proxy.chmod(0o755)
    words = [proxy, "CWSNAP_NCCL_OFFER=NCCL_HOSTID=job-0", "/usr/bin/printenv", "CWSNAP_NCCL_OFFER"]
    assert subprocess.check_output(words, env=OF_CONTAINER, text=True) == ADDED["CWSNAP_NCCL_OFFER"] + "\n"


def test_which_containers_and_variables_are_concerned(tmp_path):
    assert not sessions.may_run_sshd(["python", "train.py"], tmp_path)
    assert sessions.may_run_sshd(["sh", "-c", "apt install openssh-server && ./serve"], tmp_path)
    ours = {"CWSNAP_HIDE_GAP": "jaxlib", "CW_HARMLESS_FILES": "*.csv"}
    assert sessions.own_settings({"HOME": "/", **ours}) == ours
    listed = sessions.with_sessions({}, {"A": "1;B=2", "C": "a b", "D": "1"}, Path("/l.so"))["CWSNAP_SESSION"]
    assert listed == "D=1;LD_PRELOAD=/l.so"

"""The hook under the oldest Python and torch, and under a Python that hides objects' attributes from `gc`.

micromamba fetches each from conda-forge once: about 160 MB, and 800 MB on disk.
"""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.same_step.hooks import find_ranks
from cw_snapshot.same_step import plan
from tests.install.roots import run
from tests.support.containers.image import cached
from tests.support.same_step.replay import skipped

pytestmark = pytest.mark.slow
HERE, HOOK = Path(__file__).parent, Path(plan.__file__).parent
TRAINS_AND_WAITS = f"""
import runpy, sys, torch
store, rank = "file://" + sys.argv[1] + "/store", int(sys.argv.pop())
torch.distributed.init_process_group("gloo", store, world_size=2, rank=rank)
torch.distributed.init_process_group = lambda _: None
runpy.run_path({str(HERE / "training.py")!r}, run_name="__main__")
print(flush=True)
input()
"""


@pytest.fixture(scope="module", params=["3.9 2.3.1", "3.13.1 2.6.0"])
def python(request):
    version, torch = request.param.split()
    name, packages = f"python{version}-torch{torch}", [f"python={version}", f"pytorch={torch}=cpu_generic*"]

    def install(mark):  # an environment can't be moved, so the cached folder only marks that it is complete
        where = ("-p", mark.with_name(name), "--override-channels", "-c", "conda-forge")
        run("micromamba", "create", "-qy", *where, *packages, "numpy")

    return cached(f"has-{name}-mark", install).with_name(name) / "bin/python"


def test_replays_are_exact_and_changes_are_noticed(python, tmp_path):
    (tmp_path / "cw_snapshot").mkdir()
    (tmp_path / "cw_snapshot/same_step").symlink_to(HOOK)
    cases = ["forward", "optimizer held scaler accumulate lerp", "backward workers numpy", "gate own-mode"]
    changes = ["keeps-activation", "new-dict", "changes-batch", "slots", "global"]
    cases += [f"forward {habit}" for habit in changes]
    lines = "".join(
        json.dumps([str(tmp_path / case.replace(" ", "_")), *case.split()]) + "\n" for case in cases
    )
    printed = subprocess.check_output(
        [python, "-B", HERE / "trial.py"], input=lines, text=True, env={"PYTHONPATH": str(tmp_path)}
    )
    for case, outcome in zip(cases, map(json.loads, printed.splitlines()), strict=True):
        assert "error" not in outcome, outcome["error"]
        assert outcome["losses"] == outcome["undisturbed"], case
        if case.split()[-1] in changes:
            assert "forward changes" in outcome.get("rollback", ""), case
        else:
            assert skipped(outcome)[0] == 5


def test_the_hook_is_injected_and_says_ready(python, tmp_path):
    environment = {"PYTHONPATH": str(HOOK / "site"), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    command = [python, "-B", "-c", TRAINS_AND_WAITS, tmp_path]
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": environment}
    with subprocess.Popen([*command, "0"], **options) as a, subprocess.Popen([*command, "1"], **options) as b:
        assert a.stdout.readline() == b.stdout.readline() == b"\n"
        ranks, obstacle = find_ranks([a.pid, b.pid])
        a.communicate(b"\n")
        b.communicate(b"\n")
    assert ([one.step for one in ranks], obstacle) == ([24, 24], "")

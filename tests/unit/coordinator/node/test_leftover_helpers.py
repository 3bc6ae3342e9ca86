"""A new agent ends the helpers of its predecessor only if that had another version."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.node.leftover_helpers import AGENT_VERSION, end_helpers_of_other_versions

RESTORER = "cw_snapshot.coordinator.standby.slurm.restorer"


@pytest.mark.root
def test_only_this_nodes_helpers_of_another_version_end(tmp_path):
    # These modules only wait, in a Python whose packages are in `tmp_path`.
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (site,) = tmp_path.glob("venv/lib/*/site-packages")
    for module in (RESTORER, "cw_snapshot.coordinator.node.lease_guard"):
        path = site / f"{module.replace('.', '/')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("print(flush=True); input(); print('alive')")
    renaming = "open('/proc/self/comm', 'w').write('cw-saver'); print(flush=True); input()"
    (site / "forked.py").write_text(renaming)

    with ExitStack() as stack:

        def start(module, state=tmp_path, **variables):
            process = subprocess.Popen(
                [tmp_path / "venv/bin/python", "-I", "-m", module, "7"],
                env={"CW_SNAPSHOT_STATE_DIR": str(state), **variables},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            stack.enter_context(process)
            assert process.stdout.readline() == b"\n"
            return process

        ending = [start(RESTORER), start(RESTORER, **{AGENT_VERSION: "9.9.9"}), start("forked")]
        staying = [
            start(RESTORER, **{AGENT_VERSION: this_build().version}),
            start(RESTORER, state=tmp_path / "of another agent"),
            start("cw_snapshot.coordinator.node.lease_guard"),
        ]
        end_helpers_of_other_versions(tmp_path)
        assert [process.wait(30) for process in ending] == [-signal.SIGKILL] * 3
        assert [process.communicate(b"\n")[0] for process in staying] == [b"alive\n"] * 3

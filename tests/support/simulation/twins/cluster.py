"""The cluster of the twin test: agents, one policy runner, and the helper programs that both start."""

from __future__ import annotations

import ast
import importlib
import inspect
import os
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from tests.support.simulation.cluster import SimulatedCluster
from tests.support.simulation.plan import Setup
from tests.support.simulation.replacements import _nothing, _product, _rebind
from tests.support.simulation.scheduler import Process, scheduler


@cache
def main_block(module: str) -> CodeType:
    """Return the code below a module's `if __name__ == "__main__"`, which must be its last statement."""
    imported = importlib.import_module(module)
    statements = ast.parse(inspect.getsource(imported)).body[-1].body
    return compile(ast.Module(statements, []), imported.__file__, "exec")


def _run_module(module: str) -> int:
    scheduler.sleep(scheduler.random.uniform(0.2, 0.8))  # Python starts
    # These would change the process that runs the whole simulation.
    set_up = dict.fromkeys(("forbid_core_dumps", "set_up_logging"), _nothing)
    try:
        exec(main_block(module), vars(importlib.import_module(module)) | set_up)  # noqa: S102
    except SystemExit as end:
        return int(end.code or 0)
    return 0


class TwinCluster(SimulatedCluster):
    """:param policy: the keys that select the scheduler's jobs, such as `unchanged_jobs`."""

    def __init__(self, nodes: int, take_every: int, policy: Mapping[str, Any], folder: Path) -> None:
        super().__init__(Setup(nodes, witnesses=0, shared_store=True, take_every=take_every), folder)
        del self.heads[1:]
        self._own_policy = policy
        for node in self.nodes:
            (folder / node.name).mkdir(mode=0o700)
        _rebind({_product("_system.launcher:HelperProcess"): self._helper_process})
        _rebind({_product("coordinator.node.programs:run_program"): self._run_program})

    def _policy(self) -> dict[str, Any]:
        schedule = {"every": f"{self.setup.take_every}s", "start_after": "1s"}
        return {"name": "protect", "schedule": schedule, **self._own_policy}

    def _start_child(self, words: Sequence[str], environment: dict[str, str]) -> Process:
        module, *arguments = words[words.index("-m") + 1 :]
        if not {"standby", "slurm"}.intersection(module.split(".")):
            return super()._start_child(words, environment)
        role = module.rpartition(".")[2]
        machine = scheduler.process.machine
        return self._start(machine, role, lambda: _run_module(module), environment, argv=[role, *arguments])

    def _helper_process(
        self, _name: str, command: Sequence[str], *_: object, env: Mapping[str, str], **__: object
    ) -> SimpleNamespace:
        """Stands in for `HelperProcess`. A helper outlives its agent, whose unit has `KillMode=process`."""
        child = self._start_child(command, dict(env))
        return SimpleNamespace(pid=child.pid, finish=lambda: scheduler.wait_for_exit(child))

    def _run_program(self, module: str, arguments: Iterable[object], settings: Settings) -> None:
        if module.endswith("fetcher"):  # the simulated trees have no packs
            return
        environment = {**os.environ, **settings.to_environment()}
        scheduler.wait_for_exit(self._start_child(["-m", module, *map(str, arguments)], environment))

"""Runs training.py undisturbed, with a death of rank 1, and as a replay; prints the outcome as JSON.

    trial.py FOLDER MOMENT HABIT …

A start from step 0 stands in for the restore. Ranks are forks, so that torch is imported once.
"""

import json
import os
import signal
import sys
import traceback
import types
from pathlib import Path

import torch
import torch._dynamo
from torch.optim.optimizer import register_optimizer_step_pre_hook

from cw_snapshot.same_step import patches
from cw_snapshot.same_step.plan import RollbackNeededError, make_plan, needed_groups
from cw_snapshot.same_step.replay import RankReplay
from cw_snapshot.same_step.rescue import RankRescue

FOLDER, MOMENT, HABITS = Path(sys.argv[1]), sys.argv[2], sys.argv[3:]
SCRIPT, FATAL_STEP, RANK_SECONDS = Path(__file__).with_name("training.py"), 16, 120


def train(out):
    sys.argv = [str(SCRIPT), str(out), *HABITS]
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    script.__file__ = str(SCRIPT)
    exec(compile(SCRIPT.read_text(), SCRIPT, "exec"), vars(script))  # noqa: S102


def run_ranks(name, body):
    (out := FOLDER / name).mkdir()
    pids = []
    for rank in range(2):
        if pid := os.fork():
            pids.append(pid)
            continue
        signal.alarm(RANK_SECONDS)
        os.environ.update(RANK=str(rank), WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
        init = torch.distributed.init_process_group
        place = {"init_method": f"file://{out}/store", "rank": rank, "world_size": 2}
        torch.distributed.init_process_group = lambda backend: init(backend, **place)  # noqa: B023
        try:
            body(rank, out)
            if name != "death":
                torch.distributed.barrier()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]


def die_or_survive(rank, out):
    hook = patches.install()

    def die(*_):
        if hook.log.step == FATAL_STEP:
            os.kill(os.getpid(), signal.SIGKILL)

    if rank == 1 and MOMENT == "forward":
        torch.nn.modules.module.register_module_forward_hook(die)
    elif rank == 1:
        register_optimizer_step_pre_hook(die)
    try:
        train(out)
    except RuntimeError:  # gloo has seen the death
        with (
            (out / "0").open("wb") as own,
            (out / "1").open("wb") as copy,
            (out / "state").open("wb") as state,
        ):
            rescue = RankRescue(hook)
            report = rescue.write_journals(own, copy)
            (out / "report").write_text(json.dumps(report))
            if not report["unusable"]:
                rescue.write_tensors(report["step"], state)


def replay(rank, out):
    hook, state, computed = patches.install(), (FOLDER / "death/state").open("rb"), set()
    journal = (FOLDER / "death" / str(rank)).open("rb")
    sources, steps = plan["sources"].get(str(plan["groups"][rank]), []), (plan["start"], plan["target"])
    tensors, progress = dict.fromkeys(needed_groups(plan, rank), state), (out / f"progress.{rank}").open("wb")
    hook.replay = replay = RankReplay(1, steps, sources, journal, tensors, progress)
    register_optimizer_step_pre_hook(lambda *_: computed.add(hook.log.step))
    train(out)
    assert replay.phase == "proven"
    (out / f"skipped.{rank}").write_text(json.dumps(sorted(set(range(1, 25)) - computed)))


def read(name, file):
    return [(FOLDER / name / f"{file}.{rank}").read_text() for rank in range(2)]


torch.set_num_threads(1)
assert run_ranks("death", die_or_survive) == [0, -signal.SIGKILL]
try:
    plan = make_plan([json.loads((FOLDER / "death/report").read_text())])
except RollbackNeededError as reason:
    print(json.dumps({"rollback": str(reason)}))
    sys.exit()
if "flipped-bit" in HABITS:
    data = bytearray((FOLDER / "death/state").read_bytes())
    data[len(data) // 2] ^= 1
    (FOLDER / "death/state").write_bytes(data)
outcome = {"statuses": run_ranks("replay", replay)}
if outcome["statuses"] == [0, 0]:
    assert run_ranks("plain", lambda _, out: train(out)) == [0, 0]
    outcome |= {"losses": read("replay", "losses"), "undisturbed": read("plain", "losses")}
    outcome["skipped"] = [json.loads(text) for text in read("replay", "skipped")]
print(json.dumps(outcome))

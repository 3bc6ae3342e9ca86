"""Runs a script with the death of a rank, as a replay, and without the hook; prints the outcome as JSON.

    trial.py FOLDER MOMENT HABIT …
    trial.py                             the same for each line of the input, which has those words as JSON

MOMENT is a key of `MOMENTS`, a seed, or `never`.
The script is training.py, or the first HABIT if that ends in `.py`.
With the habit `mirror`, or the word MIRROR=1, the job has the mirror.
A start from step 0 stands in for the restore. Ranks are forks, so that torch is imported once.
"""

import contextlib
import importlib
import json
import os
import pickle
import random
import signal
import sys
import threading
import time
import traceback
import types
from pathlib import Path

import torch
import torch._dynamo
from torch.optim.optimizer import register_optimizer_step_post_hook

from cw_snapshot.same_step import glue, journal, patches, waiting
from cw_snapshot.same_step.control import RankControl
from cw_snapshot.same_step.gate.step_gate import StepGate
from cw_snapshot.same_step.mirror.rank_mirror import MIRROR_VARIABLE
from cw_snapshot.same_step.plan import RollbackNeededError, make_plan, needed_groups
from cw_snapshot.same_step.replay import RankReplay
from cw_snapshot.same_step.rescue import RankRescue
from cw_snapshot.same_step.slot import NO_STAMP, VersionStamp

if __package__:
    from tests.same_step import trial_mirror
else:
    import trial_mirror

HERE, SETTLE_SECONDS = Path(__file__).parent, 3
SMALL_JOURNAL_BYTES, TAKES = 50_000, (6, 9, 13)
MOMENTS = {
    "forward": "_call_impl",
    "backward": "_engine_run_backward",
    "gate": "mirror",
    "optimizer": "_watched",
    "glue": "_journaled",
    "version": "as_bytes",
}
"""The function at whose call a rank dies."""
IMPORTS = {
    "trainer.py": ["transformers.trainer", "transformers.models.gpt2.modeling_gpt2"],
    "lightning_module.py": ["lightning"],
    "parallel.py": [f"torch.distributed.{name}" for name in ("fsdp", "pipelining", "tensor.parallel")],
    "metric": ["torchmetrics"],
    "fsdp": ["torch.distributed.fsdp", "torch.distributed.tensor"],
    "hsdp": ["torch.distributed.fsdp", "torch.distributed.tensor"],
}
undisturbed = {}


def await_file(path):
    while not path.exists():
        time.sleep(0.005)
    return json.loads(path.read_text())


def publish(path, value):
    path.with_suffix(".part").write_text(json.dumps(value))
    path.with_suffix(".part").rename(path)


class Trial:
    steps, step, rank_seconds = 24, 16, 120
    """The script's steps, the one of the death, and when a rank that hangs is ended."""

    def __init__(self, folder, moment, *habits):
        self.folder, self.habits, self.moment = Path(folder), habits, moment
        named = habits and habits[0].endswith(".py")
        self.script, self.words = (HERE / habits[0], habits[1:]) if named else (HERE / "training.py", habits)
        self.world = 4 if {"hsdp", "four"} & set(habits) else 3 if {"held", "three"} & set(habits) else 2
        self.victim, self.settle = 1, SETTLE_SECONDS
        self.mirrored = bool({"mirror", "MIRROR=1"} & set(habits))
        self.lag = 2 if "slow-link" in habits else 0
        if "short" in habits:
            self.steps = 9
            self.step = 7
        if moment not in (*MOMENTS, "never"):
            dice = random.Random(int(moment))  # noqa: S311
            self.victim, self.step = dice.randrange(self.world), dice.randint(8, 20)
            self.share, self.settle = dice.random(), dice.choice([0, SETTLE_SECONDS])
            if "any-link" in habits:
                self.lag, self.step = dice.randrange(3), dice.randint(11, 20)
        for name in (name for habit in habits for name in IMPORTS.get(habit, ())):
            importlib.import_module(name)
        if any(one.startswith("compile") for one in habits):  # the first compilation imports for seconds
            torch.compile(lambda one: one.sin(), backend="aot_eager")(torch.ones(1, requires_grad=True))

    def train(self, out):
        if "pretend-cuda" in self.habits:
            importlib.import_module("pretend_cuda").install()
        sys.argv = [str(self.script), str(out), *self.words]
        script = sys.modules["__main__"] = types.ModuleType("__main__")
        script.__file__ = str(self.script)
        exec(compile(self.script.read_text(), self.script, "exec"), vars(script))  # noqa: S102
        for value in vars(script).values():  # `os._exit` does not
            if isinstance(value, type(sys.__stderr__)) and not value.closed:
                value.flush()

    def start(self, name, body):
        (out := self.folder / name).mkdir(parents=True, exist_ok=True)
        return [os.fork() or self.be_rank(rank, out, body) for rank in range(self.world)]

    def be_rank(self, rank, out, body):
        os.setpgid(0, 0)
        signal.alarm(self.rank_seconds)
        os.dup2(2, 1)
        place = {"RANK": rank, "WORLD_SIZE": self.world, "LOCAL_RANK": 0, "GLOO_SOCKET_IFNAME": "lo"}
        os.environ.update({name: str(value) for name, value in place.items()})
        os.environ[MIRROR_VARIABLE] = str(int(self.mirrored))
        init = torch.distributed.init_process_group
        store = {"init_method": f"file://{out}/store", "rank": rank, "world_size": self.world}
        torch.distributed.init_process_group = lambda backend, **_: init(backend, **store)
        torch.distributed.destroy_process_group = lambda *_: None
        try:
            body(rank, out)
            torch.distributed.barrier()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def finish(self, pids):
        """Return the ranks' exit statuses. Their loaders' workers are ended too."""
        statuses = []
        for pid in pids:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            statuses.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        return statuses

    def doom(self, hook):
        """Die at a call of the fatal step. A seed picks it by the number of calls in the step before."""
        calls, next_step = [0, 0], hook.log.next_step

        def on_call(frame, event, _):
            fatal = hook.log.step >= self.step
            calls[fatal] += 1
            if self.moment in MOMENTS:
                due = event == "call" and frame.f_code.co_name == MOMENTS[self.moment]
            else:
                due = calls[1] >= self.share * calls[0]
            if fatal and due:
                os.kill(os.getpid(), signal.SIGKILL)

        def count_from_there():
            next_step()
            if hook.log.step == self.step - (self.moment not in MOMENTS):
                sys.setprofile(on_call)

        hook.log.next_step = count_from_there

    def take_at_times(self, hook):
        control, next_step = RankControl(hook), hook.log.next_step

        def then_take():
            next_step()
            if hook.log.step - 1 in TAKES:
                control.on_take([])

        hook.log.next_step = then_take

    def note_obstacle(self, hook, file):
        """Keep what `ps` would say before the fatal step."""
        next_step = hook.log.next_step

        def then_note():
            next_step()
            if hook.log.step == self.step - 1:
                status = RankControl(hook).on_status([])
                publish(file, status["obstacle"])
                publish(file.with_name(file.name.replace("obstacle", "doubt")), status.get("doubt", ""))

        hook.log.next_step = then_note

    def die_or_survive(self, rank, out):
        hook, stuck = patches.install(), threading.Event()
        if "small-journal" in self.habits:
            journal.MOST_BYTES = SMALL_JOURNAL_BYTES
        if self.mirrored:
            trial_mirror.TrialAgent(hook, out, rank, self.world, self.lag)
        self.note_obstacle(hook, out / f"obstacle-{rank}")
        if "takes" in self.habits:
            self.take_at_times(hook)
        if rank == self.victim:
            self.doom(hook)
            return self.train(out)

        def wait(error):
            if not (out / "dead").exists():
                time.sleep(0.05)
            if not (out / "dead").exists():
                print(f"rank {rank} waits without a death: {error}", flush=True)
            stuck.set()
            time.sleep(self.rank_seconds)

        def never_return(gate, step, *rest):
            voted = pass_through(gate, step, *rest)
            if step == self.step:
                stuck.set()
                time.sleep(self.rank_seconds)
            return voted

        def stop_after_write(call):
            result = run_operator(call)
            if hook.log.step == self.step and call.operator is torch.ops.aten.add_.Tensor:
                stuck.set()
                time.sleep(self.rank_seconds)
            return result

        if "rescued-in-write" in self.habits:
            run_operator = glue.OperatorCall.__call__
            glue.OperatorCall.__call__ = stop_after_write
        if "held" in self.habits and rank == self.world - 1:  # the replay reads the last donor's file
            pass_through, StepGate.pass_through = StepGate.pass_through, never_return
        patches.await_if_peer_lost = waiting.await_recovery = wait
        threading.Thread(target=self.be_rescued, args=(hook, rank, out, stuck), daemon=True).start()
        try:
            self.train(out)
        except RuntimeError as error:  # gloo has seen the death
            wait(error)
        return None

    def be_rescued(self, hook, rank, out, stuck):
        try:
            await_file(out / "dead")
            stuck.wait(self.settle)
            rescue = RankRescue(hook)
            with (out / f"own.{rank}").open("wb") as own, (out / f"copy.{rank}").open("wb") as copy:
                publish(out / f"report-{rank}", rescue.write_journals(own, copy))
            if (plan := await_file(out / "plan")) and rank in plan["donors"]:
                time.sleep(0.5 if "swaps-in-rescue" in self.habits else 0)
                with (out / f"state.{rank}").open("wb") as state:
                    rescue.write_tensors(plan["target"], state)
        except BaseException:
            traceback.print_exc()
            publish(out / f"report-{rank}", None)
            os._exit(1)
        os._exit(0)

    def replay(self, rank, out):
        hook, plan, computed = patches.install(), self.plan, set()
        donors = {plan["groups"][donor]: donor for donor in plan["donors"]}
        if plan.get("mirrored"):
            files = {rank: self.slots[VersionStamp(rank, plan["target"], plan["tokens"][rank])]}
        else:
            files = {
                group: self.folder / f"death/state.{donors[group]}" for group in needed_groups(plan, rank)
            }
        hook.replay = replay = RankReplay(
            1,
            (plan["start"], plan["target"]),
            plan["sources"].get(str(plan["groups"][rank]), []),
            (self.folder / "death" / self.journals[rank]).open("rb"),
            {group: file.open("rb") for group, file in files.items()},
            (out / f"progress.{rank}").open("wb"),
        )
        register_optimizer_step_post_hook(lambda *_: computed.add(hook.log.step))
        self.train(out)
        assert replay.phase == "proven"
        (out / f"skipped.{rank}").write_text(json.dumps(sorted(set(range(1, self.steps + 1)) - computed)))

    def read(self, name, file):
        return [(self.folder / name / f"{file}.{rank}").read_text() for rank in range(self.world)]

    def run_whole(self, name, prepare):
        statuses = self.finish(self.start(name, lambda _, out: (prepare(), self.train(out))))
        assert statuses == [0] * self.world, f"the {name} run has failed: {statuses}"
        return self.read(name, "losses")

    def rescue_and_plan(self, pids):
        """Await the death of one of these ranks. Return the reason for a rollback, or ""."""
        death = self.folder / "death"
        status = self.finish([pids.pop(self.victim)])
        self.plan = None
        try:
            publish(death / "dead", True)
            assert status == [-signal.SIGKILL], f"the rank has ended with {status}"
            reports = [await_file(death / f"report-{one}") for one in range(self.world) if one != self.victim]
            lost = {self.victim}
            if "holder-dies" in self.habits:
                lost.add((self.victim + 1) % self.world)
                reports = [one for one in reports if one["own"]["rank"] not in lost]
            if "lost-versions" in self.habits:
                lost = range(self.world)
            self.journals = {one["mirrored"]["rank"]: f"copy.{one['own']['rank']}" for one in reports}
            self.journals |= {one["own"]["rank"]: f"own.{one['own']['rank']}" for one in reports}
            self.slots = trial_mirror.surviving_slots(death, lost)
            self.newest_step = max(one["step"] for one in reports)
            self.plan = make_plan(reports, self.slots)
            if "held" in self.habits:
                assert (reports[0]["step"], reports[-1]["step"]) == (self.step, self.step - 1)
                assert self.plan["donors"][-1] == self.world - 1
        except RollbackNeededError as reason:
            return str(reason)
        finally:
            publish(death / "plan", self.plan)
            statuses = self.finish(pids)
        assert not any(statuses), f"a rescue has failed: {statuses}"
        return ""

    def outcome(self):
        if self.habits not in undisturbed:
            undisturbed[self.habits] = self.run_whole("plain", lambda: None)
        outcome = {"undisturbed": undisturbed[self.habits]}
        if self.moment == "never":
            return {
                **outcome,
                "losses": self.run_whole("hooked", self.install_and_log),
                "logs": self.read("hooked", "log"),
            }
        if reason := self.rescue_and_plan(self.start("death", self.die_or_survive)):
            outcome["rollback"] = reason
        outcome["obstacle"] = max(json.loads(one.read_text()) for one in self.folder.glob("death/obstacle-?"))
        outcome["doubt"] = max(json.loads(one.read_text()) for one in self.folder.glob("death/doubt-?"))
        if not reason:
            files = [self.folder / "death" / name for name in self.journals.values()]
            outcome["journal_bytes"] = max(file.stat().st_size for file in files)
            outcome["journal_starts"] = [min(pickle.loads(file.read_bytes())) for file in files]  # noqa: S301
            outcome["computed_again"] = max(0, self.newest_step - self.plan["target"])
            for stamp, path in self.slots.items() if {"other-run", "cleared"} & set(self.habits) else ():
                with path.open("r+b") as slot:
                    slot.write(NO_STAMP if "cleared" in self.habits else stamp._replace(token=1).pack())
            if "flipped-bit" in self.habits:
                data = bytearray((file := self.folder / "death/state.0").read_bytes())
                data[len(data) // 2] ^= 1
                file.write_bytes(data)
            outcome["statuses"] = self.finish(self.start("replay", self.replay))
            if not any(outcome["statuses"]):
                skipped = [json.loads(text) for text in self.read("replay", "skipped")]
                return {**outcome, "losses": self.read("replay", "losses"), "skipped": skipped}
            lines = [
                json.loads(line) for text in self.read("replay", "progress") for line in text.splitlines()
            ]
            outcome["refusals"] = [line["why"] for line in lines if line["phase"] == "refused"]
        outcome["losses"] = self.run_whole("rollback", self.install_and_note_ban)
        return {**outcome, "first_ban": (self.folder / "rollback/ban").read_text()}

    def install_and_log(self):
        os.dup2(os.open(self.folder / f"hooked/log.{os.environ['RANK']}", os.O_WRONLY | os.O_CREAT), 2)
        if self.script.name != "other_torch.py":  # it starts the hook itself
            sys.modules["installed_hook"] = types.SimpleNamespace(hook=patches.install())

    def install_and_note_ban(self):
        log = patches.install().log
        next_step, file = log.next_step, self.folder / "rollback/ban"

        def note_ban():
            if log.step == 1:
                file.write_text(log.ban)
            next_step()

        file.touch()
        log.next_step = note_ban


if __name__ == "__main__":
    torch.set_num_threads(1)
    if sys.argv[1:]:
        print(json.dumps(Trial(*sys.argv[1:]).outcome()))
    else:
        for line in sys.stdin:
            try:
                print(json.dumps(Trial(*json.loads(line)).outcome()), flush=True)
            except Exception:
                print(json.dumps({"error": traceback.format_exc()}), flush=True)

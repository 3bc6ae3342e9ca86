"""Trials of jobs whose linear layers round differently in each run. The input is that of trial.py.

The noise depends on the run, the rank and the step. So a run without the hook can have the first run's noise
up to the plan's target and the replay's afterwards, and a right replay ends with the same bits as that run.

    NOISE=1e-5        the most by which a gradient is off
    PROOF_NOISE=…     the same after the plan's target
    SNAPSHOT=3        the last step that all runs have in common
    OLDER_0=FOLDER    rank 0 has the hook in that folder
    noisy-forward     the layers' results are off too
    noisy-rank        only rank 0 has noise
    upload            a take detaches the mirror three steps before the death, and does not end
    damaged-buffer    a bit flips in the buffers of a rescued journal
"""

import importlib
import json
import os
import pickle
import random
import sys
import traceback
import types
from collections import Counter
from importlib.machinery import PathFinder

import torch
import trial
import trial_mirror
from torch.optim.optimizer import register_optimizer_step_post_hook

PACKAGE = "cw_snapshot.same_step"


class NoisyTrial(trial.Trial):
    def __init__(self, folder, moment, *habits):
        super().__init__(folder, moment, *habits)
        self.options = dict(word.split("=") for word in habits if "=" in word)
        self.snapshot = int(self.options.get("SNAPSHOT", 3))
        self.hook = None

    def factor(self, run, step, place):
        rank = int(os.environ["RANK"])
        size = float(self.options.get("NOISE", 1e-5))
        if run != "death" and step > self.plan["target"]:
            run = "replay"
            size = float(self.options.get("PROOF_NOISE", size))
        elif run == "plain" or step <= self.snapshot:
            run = "death"
        if rank and "noisy-rank" in self.habits:
            return 1
        return 1 + random.Random(f"{run} {rank} {step} {place}").uniform(-size, size)  # noqa: S311

    def train(self, out):
        linear = torch.nn.functional.linear
        updates = Counter()  # by optimizer, since one may step others

        def noisy_linear(features, weight, bias=None):
            result = linear(features, weight, bias)
            step = self.hook.log.step if self.hook else max(updates.values(), default=0) + 1
            factor = self.factor(out.name, step, weight.shape)
            if result.requires_grad:
                result.register_hook(lambda gradient: gradient * factor)
            return result * factor if "noisy-forward" in self.habits else result

        if not self.hook:
            register_optimizer_step_post_hook(lambda optimizer, *_: updates.update([optimizer]))
        torch.nn.functional.linear = noisy_linear
        super().train(out)
        if self.hook:
            trial.publish(out / f"status-{os.environ['RANK']}", trial.RankControl(self.hook).on_status([]))

    def start(self, name, body):
        return super().start(name, lambda rank, out: (self.prepare_hook(rank, out), body(rank, out)))

    def prepare_hook(self, rank, out):
        older = self.options.get(f"OLDER_{rank}")
        if older:
            load_hook_from(older)
        install = trial.patches.install

        def install_and_keep():
            self.hook = install()
            if not older:
                self.share_nonces_up_to_snapshot(self.hook.log)
            if "upload" in self.habits and out.name == "death":
                self.take_before_death(self.hook.log)
            return self.hook

        trial.patches.install = install_and_keep

    def share_nonces_up_to_snapshot(self, log):
        begin_backward = log.determinism.begin_backward

        def begin():
            begin_backward()
            if log.step <= self.snapshot:
                log.determinism.nonce = b"step %d" % log.step

        log.determinism.begin_backward = begin

    def take_before_death(self, log):
        next_step = log.next_step

        def then_take():
            next_step()
            if log.step == self.step - 3:
                trial.RankControl(self.hook).on_take([])
                trial_mirror.TrialAgent._attach = lambda *_: None

        log.next_step = then_take

    def damage_buffer(self):
        file = self.folder / "death" / self.journals[self.victim]
        data = bytearray(file.read_bytes())
        data[data.rindex(pickle.loads(data)[self.plan["target"]].buffers[0])] ^= 1  # noqa: S301
        file.write_bytes(data)

    def outcome(self):
        reason = self.rescue_and_plan(self.start("death", self.die_or_survive))
        if reason:
            return {"rollback": reason}
        if "damaged-buffer" in self.habits:
            self.damage_buffer()
        statuses = self.finish(self.start("replay", self.replay))
        progress = [json.loads(text.splitlines()[-1]) for text in self.read("replay", "progress")]
        if any(statuses):
            return {"rollback": max(line["why"] for line in progress) or f"the replay ends with {statuses}"}
        return {
            "skipped": [progress[0]["first_skipped"], self.plan["target"]],
            "newest_step": self.newest_step,
            "tolerant": [line["tolerant"] for line in progress],
            "told": [trial.await_file(self.folder / f"replay/status-{rank}") for rank in range(self.world)],
            "losses": self.read("replay", "losses"),
            "undisturbed": self.run_whole("plain", lambda: None),
        }


def load_hook_from(folder):
    for name in [name for name in sys.modules if name.startswith(PACKAGE)]:
        del sys.modules[name]
    sys.modules[PACKAGE] = types.ModuleType(PACKAGE)
    sys.modules[PACKAGE].__path__ = [folder]
    sys.meta_path.insert(0, PathFinder)  # an editable install's finder ignores that path
    importlib.reload(trial_mirror)
    importlib.reload(trial)


if __name__ == "__main__":
    torch.set_num_threads(1)
    for line in sys.stdin:
        try:
            answer = NoisyTrial(*json.loads(line)).outcome()
        except Exception:
            answer = {"error": traceback.format_exc()}
        print(json.dumps(answer), flush=True)

"""A trial of a script in jobs/ for each line of the input: FOLDER SEED SCRIPT [VARIABLE=VALUE …] as JSON."""

import hashlib
import importlib
import json
import os
import re
import sys
import traceback
from pathlib import Path

JOBS = Path(__file__).with_name("jobs")
sys.path[:0] = [str(JOBS), str(JOBS.parents[1])]

import torch  # noqa: E402
from trial import Trial, publish  # noqa: E402

from cw_snapshot.same_step.control import RankControl  # noqa: E402

_OF_THE_TRIAL = re.compile(r"(store|(losses|progress|skipped|log)\.\d+|ban)$")


class SurveyTrial(Trial):
    rank_seconds = 240

    def __init__(self, folder, seed, name, *settings):
        self.settings = {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": "0",
            **dict(one.split("=") for one in settings),
        }
        super().__init__(folder, seed, str(JOBS / f"{name}.py"), *settings)
        self.world = int(self.settings.get("WORLD", 2))
        for module in " ".join(re.findall("# imports: (.*)", self.script.read_text())).split():
            importlib.import_module(module)

    def train(self, out):
        os.environ.update(self.settings)
        super().train(out)

    def note_obstacle(self, hook, file):
        """Keep what a rank would tell `ps` after each of its last steps."""
        super().note_obstacle(hook, file)
        control, next_step = RankControl(hook), hook.log.next_step

        def then_note():
            next_step()
            if hook.log.step >= self.step - 1:
                told = control.on_status([]) | control.on_fingerprints([], hook.log.step - 1, whole=True)
                publish(file.with_name(f"told-{told['rank']}-{told['step']}"), told)

        hook.log.next_step = then_note

    def files(self, run):
        """Return the files that a run has written. Only tensors are compared: logs have times and paths."""
        found = {}
        for path in (self.folder / run).rglob("*"):
            if path.is_file() and not _OF_THE_TRIAL.match(path.name):
                name = re.sub(r"tfevents.*", "", str(path.relative_to(self.folder / run)))
                is_tensors = path.suffix in (".pt", ".safetensors")
                found[name] = hashlib.sha256(path.read_bytes()).hexdigest() if is_tensors else ""
        return found

    def outcome(self):
        outcome = super().outcome()
        told = [json.loads(path.read_text()) for path in sorted(self.folder.glob("death/told-*[0-9]"))]
        last = "replay" if "skipped" in outcome else "rollback"
        return outcome | {"told": told, "files": [self.files("plain"), self.files(last)]}


if __name__ == "__main__":
    torch.set_num_threads(1)
    if torch.version.cuda is None:
        # PyPI's torchvision loads its operators only beside torch with CUDA. Its import needs two names.
        for name in ("nms", "qnms"):
            torch.library.define(
                f"torchvision::{name}", "(Tensor boxes, Tensor scores, float limit) -> Tensor"
            )
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    for line in sys.stdin:
        try:
            answer = SurveyTrial(*json.loads(line)).outcome()
        except Exception:
            answer = {"error": traceback.format_exc()}
        print(json.dumps(answer), file=answers, flush=True)

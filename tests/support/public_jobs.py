"""Counts the public batch scripts and manifests that would resume, from the verdicts of their shapes.

`python -m tests.support.public_jobs` writes the tables of both pages. It runs no job: the slow tests of the
shapes hold each verdict to what a real cluster does.
"""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.kubernetes.shapes import catalog
from tests.support.slurm_shapes import shapes

PROJECT = Path(__file__).parents[2]
SAMPLES = ("first", "second", "third")
KNOWN_SAMPLES = SAMPLES[:2]
"""The product was developed for these, and not for the third."""
ACCEPTED = "-"
STACKS = {
    "efa": "EFA on several nodes, which needs [a check that has never run there](gpu.md#efa)",
    "amd": "AMD's GPUs",
    "verl": "verl, which hands weights to vLLM by CUDA IPC",
    "vllm": "vLLM's engines beside the trainer. On several GPUs they need switches, and none has run",
    "shared-gpu-memory": "DeepEP or HybridEP, which share GPU memory outside NCCL",
    "peer-memory": "one process with several GPUs",
    "managed-memory": "a paged optimizer, which uses managed memory",
    "profiler": "`torch.profiler` with CUDA, which the training turns on by default",
    "net-plugin": "Google's net plugins for NCCL, on several nodes",
    "static-nccl": "Horovod, which by default links NCCL statically",
}
"""Why a take on GPUs would refuse a job, by the values of the column `stack`."""
_FIRST_GENERATED = "## Shares\n"


@dataclass(frozen=True)
class PublicJob:
    sample: str
    repository: str
    commit: str
    path: str
    shape: str
    stack: str


@dataclass(frozen=True)
class PublicJobs:
    """The samples of one scheduler."""

    page: Path
    jobs: Sequence[PublicJob]
    shapes: Sequence[shapes.Shape | catalog.ManifestShape]
    not_run: Mapping[str, str]
    """The descriptions of the shapes that count as unprotected without a trial."""

    def of(self, samples: Sequence[str]) -> list[PublicJob]:
        return [job for job in self.jobs if job.sample in samples]

    def resuming(self, samples: Sequence[str], *, has_choice: bool, on_gpus: bool) -> int:
        """Count the jobs that resume. One on EFA never does.

        :param has_choice: the administrator has chosen "resume or fail".
        :param on_gpus: a take must also accept the job's stack.
        """
        protected = [shape for shape in self.shapes if not shape.reason]
        names = {shape.name for shape in protected if has_choice or not shape.reason_at_defaults}
        refused = STACKS if on_gpus else ["efa"]
        return sum(job.shape in names and job.stack not in refused for job in self.of(samples))

    def text(self) -> str:
        """Return the page with its tables as they should be."""
        parts = (self._shares(), "## Shapes\n", self._shapes(), "## Refused on GPUs\n", self._stacks())
        return "\n".join([self.page.read_text().partition(_FIRST_GENERATED)[0] + _FIRST_GENERATED, *parts])

    def _shares(self) -> str:
        columns = {"first": ["first"], "second": ["second"], "both": KNOWN_SAMPLES, "third": ["third"]}
        rows = []
        for on_gpus, figure in ((False, "the shape resumes"), (True, "a GPU take accepts the job too")):
            for has_choice, setting in ((False, "defaults"), (True, '"resume or fail"')):
                cells = []
                for samples in columns.values():
                    part = self.resuming(samples, has_choice=has_choice, on_gpus=on_gpus)
                    cells.append(f"{part} of {len(self.of(samples))}")
                rows.append((figure, setting, *cells))
        return _table(("figure", "settings", *columns), rows)

    def _shapes(self) -> str:
        verdicts = [(shape.name, shape.description, _verdict(shape)) for shape in self.shapes]
        verdicts += [(name, text, "not run; counted as unprotected") for name, text in self.not_run.items()]
        counts = [Counter(job.shape for job in self.of([sample])) for sample in SAMPLES]
        rows = [(text, *(count[name] or "" for count in counts), verdict) for name, text, verdict in verdicts]
        return _table(("shape", *SAMPLES, "verdict"), rows)

    def _stacks(self) -> str:
        counts = [Counter(job.stack for job in self.of([sample])) for sample in SAMPLES]
        used = [name for name in STACKS if any(count[name] for count in counts)]
        rows = [(f"`{name}`", STACKS[name], *(count[name] or "" for count in counts)) for name in used]
        return _table(("`stack`", "the job uses", *SAMPLES), rows)


def _verdict(shape: shapes.Shape | catalog.ManifestShape) -> str:
    if shape.reason:
        return f"not protected: `{shape.reason}`"
    if shape.reason_at_defaults:
        return f'resumes with "resume or fail"; otherwise `{shape.reason_at_defaults}`'
    return "resumes"


def _table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [f"| {' | '.join(map(str, cells))} |\n" for cells in (head, *rows)]
    return "".join([lines[0], "|---" * len(head) + "|\n", *lines[1:]])


def _read(path: str) -> list[PublicJob]:
    with (PROJECT / "tests/support" / path).open() as file:
        return [PublicJob(**row) for row in csv.DictReader(file, delimiter="\t")]


SCRIPTS = PublicJobs(
    PROJECT / "docs/reference/slurm-shapes.md",
    _read("slurm_shapes/scripts.tsv"),
    shapes.SHAPES,
    {
        "changing-command": "the restart count or a name from `mktemp` in a step's command or variables",
        "no-requeue-changing": "`--no-requeue`, and arguments that change once a checkpoint exists",
        "prepares-again": "a step that writes the trainer's data set anew at each start",
        "script-on-stdin": "`srun bash -s`, which reads its script from standard input",
        "remapped-root": "pyxis with `--container-remap-root`, and a random seed",
        "docker": "`srun docker exec`",
    },
)
MANIFESTS = PublicJobs(
    PROJECT / "docs/reference/kubernetes-shapes.md",
    _read("kubernetes/shapes/manifests.tsv"),
    catalog.SHAPES,
    {
        "mpijob-v1": "MPIJob of `kubeflow.org/v1`",
        "mpi-trainjob": "TrainJob that runs `mpirun`, with a readiness probe",
        "unlabelled-statefulset": "StatefulSet that does not ask for protection",
        "host-pid": "TFJob with `hostPID`",
        "appwrapper": "PyTorchJob in an AppWrapper, which has its own rules for failed pods",
        "several-owners": "one training in several Jobs or PyTorchJobs",
        "rayjob": "RayJob",
        "argo": "a step of an Argo workflow",
        "other-operator": "DLRover's ElasticJob, or the PaddleJob of Paddle's own operator",
        "removed-api": "a removed API version of TFJob, MPIJob, torch's ElasticJob or Katib",
        "bare-pods": "pods without an owner",
    },
)

if __name__ == "__main__":
    for public in (SCRIPTS, MANIFESTS):
        public.page.write_text(public.text())

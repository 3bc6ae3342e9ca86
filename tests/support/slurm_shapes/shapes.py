"""The shapes: each is a public script's way of launching, in our own words and around `lockstep.py`.

`scripts.tsv` says which scripts have which shape. Those labels are model-labelled.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Shape:
    name: str
    description: str
    options: str
    """For sbatch."""
    script: str
    """It may use the variables that tests/slurm/test_shapes.py sets."""
    reason: str = ""
    """Why it is not protected, also if the administrator has chosen "resume or fail"."""
    reason_at_defaults: str = ""
    """Why it is not protected without that choice, for a shape that resumes with it."""


_FIRST_NODE = 'export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)\n'
_C10D = "--nnodes=2 --nproc_per_node=1 --rdzv_backend=c10d"
_PORT = "$((14000 + SLURM_JOB_ID % 1000))"
_PYXIS = "--container-image=$PYXIS_IMAGE --container-mounts=$PWD:$PWD --container-workdir=$PWD"
_SERVER = "srun -n1 --overlap {0} $TRAIN --serve &\nsleep 2\nsrun -n1 --overlap {0} $TRAIN --server=localhost"

PUBLIC = [
    Shape(
        "task-per-gpu",
        "`srun python`, with several tasks on each node",
        "-N2 --ntasks-per-node=2",
        f"{_FIRST_NODE}srun --cpu-bind=v python3 -u lockstep.py",
    ),
    Shape(
        "bash-c-tee",
        "`srun bash -c`, piped into `tee -a`",
        "-N2",
        f"set -eo pipefail\n{_FIRST_NODE}echo '{{}}' >config-$SLURM_JOB_ID.json\n"
        'srun --kill-on-bad-exit=1 --jobid $SLURM_JOB_ID bash -c "$TRAIN --main_process_ip $(hostname -i) '
        '--machine_rank \\$SLURM_PROCID" 2>&1 | tee -a all.txt',
    ),
    Shape(
        "tee-empties-log",
        "the same, with `tee` without `-a`",
        "-N2",
        f'{_FIRST_NODE}srun bash -c "$TRAIN --role \\$SLURMD_NODENAME:" 2>&1 | tee main_log.txt\ndate',
    ),
    Shape(
        "srun-own-output",
        "`srun --output --label`",
        "-N2",
        f"{_FIRST_NODE}srun --output=%j.out --error=%j.err --label $TRAIN --dist_url tcp://$MASTER_ADDR:40000",
    ),
    Shape(
        "node-list-option",
        "`srun --nodelist` with the allocation's nodes",
        "-N2",
        f'{_FIRST_NODE}srun --nodelist=$(scontrol show hostnames | paste -sd,) bash -c "$TRAIN" 2>&1',
    ),
    Shape(
        "srun-torchrun",
        "`srun torchrun`, with a rendezvous on the first node",
        "-N2",
        f"srun -l $TORCHRUN {_C10D} --rdzv_id=$SLURM_JOB_ID --rdzv_endpoint=$(hostname):{_PORT} lockstep.py",
    ),
    Shape(
        "prepare-then-train",
        "a step prepares the data, and the next trains",
        "-N1",
        "srun sh -c 'test -e tokens || head -c 1M /dev/urandom >tokens'\nsrun $TRAIN --data tokens",
    ),
    Shape(
        "staged-data-uv",
        "data staged in /tmp; a launcher such as `uv run` stays as the parent",
        "-N1",
        "set -e\ntest -e set.tar || head -c 1M /dev/urandom >set.tar\nsrun cp set.tar /tmp/\n"
        "srun sh -c '$TRAIN --data /tmp/set.tar; exit'",
    ),
    Shape(
        "srun-script",
        "`srun ./script.sh`, which asks Slurm for the first node",
        "-N2",
        f"cat >task.sh <<'END'\n#!/bin/bash\n{_FIRST_NODE}$TRAIN\nEND\nchmod +x task.sh\nsrun ./task.sh",
    ),
    Shape("no-requeue", "`--no-requeue`", "-N1 --no-requeue", "srun $TRAIN", reason_at_defaults="no-requeue"),
    Shape(
        "address-step-first",
        "a step finds the first node's address; `torchrun --rdzv_id $RANDOM`",
        "-N2",
        "address=$(srun -N1 -n1 -w $(hostname) hostname -i)\n"
        f"srun $TORCHRUN {_C10D} --rdzv_id $RANDOM --rdzv_endpoint $address:{_PORT} lockstep.py",
    ),
    Shape(
        "apptainer",
        "`srun apptainer exec image.sif`",
        "-N1 -n2",
        'srun $APPTAINER exec $SIF bash -c "$TRAIN"',
    ),
    Shape(
        "pyxis-pmix",
        "`srun --mpi=pmix --container-image`, without MPI calls",
        "-N2 --ntasks-per-node=2",
        f'{_FIRST_NODE}srun -l --mpi=pmix {_PYXIS} bash -c "$TRAIN"',
    ),
    Shape(
        "shifter",
        "Shifter, for which `unshare` stands in",
        "-N1",
        "srun unshare --map-current-user --mount $TRAIN",
        "container",
    ),
    Shape(
        "own-signal",
        "`--signal`, and a trap that passes it on",
        "-N1 --signal=B:USR1@300",
        f"trap 'kill -USR1 $step' USR1\nsrun {_PYXIS} $TRAIN & step=$!\nwait $step",
    ),
    Shape(
        "pyxis-installs",
        "pyxis; the job installs packages into its root",
        "-N1 -n2",
        f"srun {_PYXIS} --container-writable bash -c "
        "'echo x >/usr/lib/package$SLURM_PROCID; $TRAIN && cat /usr/lib/package$SLURM_PROCID'",
    ),
    Shape(
        "pyxis-own-output",
        "pyxis, with `--export` and a log for each task",
        "-N1 -n2 --dependency=singleton",
        f'srun -o out-%j-%t.txt {_PYXIS} --export=ALL,DATA=/mnt bash -c "echo starting && $TRAIN"',
    ),
    Shape(
        "pyxis-named",
        "pyxis, with a named and writable container",
        "-N1 -n2",
        f"srun {_PYXIS} --container-name=run$SLURM_JOB_ID --container-writable "
        '--output log-%j-${SLURM_RESTART_COUNT:-0}.out bash -c "ulimit -c 0; $TRAIN"',
    ),
    Shape(
        "srun-standalone",
        "`srun torchrun --standalone`",
        "-N1",
        "srun $TORCHRUN --standalone --nproc_per_node=1 lockstep.py",
    ),
    Shape(
        "live-mpi",
        "tasks that connect to PMIx, as `MPI_Init` does",
        "-N1 -n2",
        "srun $PMIX_PYTHON lockstep.py --pmix",
        "mpi",
    ),
    Shape(
        "random-port",
        "`srun -u torchrun` with a random port, beside a loop that polls `squeue`",
        "-N2",
        'while [ "$(squeue -hj $SLURM_JOB_ID -o%T)" != RUNNING ]; do sleep 1; done &\n'
        f"srun -u $TORCHRUN {_C10D} --rdzv_endpoint $(hostname):$((15000 + RANDOM % 5000)) lockstep.py",
    ),
    Shape("server-step", "a training step that talks to a server step", "-N1 -n2", _SERVER.format("")),
    Shape("pyxis-server-step", "the same in pyxis, as with Ray", "-N1 -n2", _SERVER.format(_PYXIS)),
    Shape(
        "script-talks",
        "a driver in the batch script, which is connected to a step",
        "-N1",
        "srun $TRAIN --serve &\nSLURM_PROCID=0 $TRAIN --server=localhost",
        "steps-talk",
    ),
    Shape(
        "symmetric-run",
        "one `srun` that starts a server and its driver, as `ray symmetric-run` does",
        "-N1",
        "srun bash -c '$TRAIN --serve & $TRAIN --server=localhost'",
    ),
    Shape(
        "no-srun", "`torchrun` without `srun`", "-N1", "$TORCHRUN --standalone --nproc_per_node=1 lockstep.py"
    ),
    Shape(
        "srun-in-other-branch",
        "`srun` only if the job has several nodes",
        "-N1",
        "launcher=\nif [ $SLURM_NNODES -gt 1 ]; then launcher=srun; fi\n"
        "$launcher $TRAIN 2>&1 | tee -a all.log",
    ),
]
"""Those that wait for the whole grace time come last, and so in one batch."""

CHANGING = [
    Shape("random-seed", "`--seed $RANDOM`", "-N1", "srun $TRAIN --seed $RANDOM", "changing-command"),
    Shape(
        "mktemp-config",
        "an argument from `mktemp`",
        "-N1",
        "srun $TRAIN --config $(mktemp -p .)",
        "changing-command",
    ),
    Shape(
        "date-in-second-step",
        "a date in the arguments of a later step",
        "-N1",
        "address=$(srun hostname -i)\nsrun $TRAIN --run_name run-$(date +%Y%m%d_%H%M%S)",
        "changing-command",
    ),
    Shape(
        "dated-folder-in-variable",
        "a dated folder in a variable, from which the script copies the result",
        "-N1",
        "set -e\nexport OUTPUT=runs/$(date +%s)\nmkdir -p $OUTPUT\nsrun $TRAIN\ncp $OUTPUT/model .",
        "changing-command",
    ),
    Shape(
        "mktemp-folder-in-variable",
        "a folder from `mktemp` in a variable, from which the script copies the result",
        "-N1",
        "set -e\nexport OUTPUT=$(mktemp -d -p $PWD)\nsrun $TRAIN\ncp $OUTPUT/model .",
        "changing-command",
    ),
]
"""No script of the samples has these. They start from the top, and their status must say so beforehand."""
SHAPES = PUBLIC + CHANGING

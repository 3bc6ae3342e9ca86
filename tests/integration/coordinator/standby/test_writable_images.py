"""When cw-task gives Apptainer no mounts, because they could keep a container from starting."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

from tests.criu_cow_c.conftest import SANITIZERS
from tests.support.build import compile_c

SPARED = [
    "apptainer exec --writable by-hand train",
    "singularity --silent run -cw by-hand",
    "apptainer exec --writable --bind /usr --pwd / by-hand ls built",
    "bash -c 'apptainer exec --nv -w $IMAGE train'",
    "env APPTAINER_WRITABLE=1 apptainer exec by-hand train",
    "./script",
    "bash outer.sh",
    "python3 launch.py",
]
MOUNTED = [
    "apptainer exec --writable built train",
    "apptainer exec -w --bind /usr --pwd / built train",
    "apptainer exec --writable-tmpfs by-hand train",
    "apptainer exec --nv image.sif python3 train.py -w 4",
    "bash harmless.sh",
]
FILES = {
    "built/.singularity.d/actions/exec": "",
    "built/.singularity.d/env/01-base.sh": "",
    "by-hand/.singularity.d/actions/exec": "",
    "script": '#!/bin/sh\nOPTIONS="--writable"\napptainer exec $OPTIONS $IMAGE train\n',
    "outer.sh": "source inner.sh\n",
    "inner.sh": "apptainer exec \\\n  --nv \\\n  -w by-hand train\n",
    "launch.py": 'run(["apptainer", "exec", "--writable", image])\n',
    "harmless.sh": "# not --writable\ntest -w out\nexec srun -w n1 --container-writable bash harmless.sh\n",
}


def test_only_a_writable_folder_that_may_lack_the_mount_points_is_spared(tmp_path):
    here = Path(__file__)
    sources = [here.with_name("writable_images_driver.c"), here.parents[4] / "native/slurm/writable_images.c"]
    driver = compile_c(sources, tmp_path / "driver", *SANITIZERS)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    statuses = {
        command: subprocess.run([driver, *shlex.split(command)], cwd=tmp_path, check=False).returncode
        for command in SPARED + MOUNTED
    }
    assert statuses == dict.fromkeys(SPARED, 3) | dict.fromkeys(MOUNTED, 0)

"""Runs a command beside a run of wandb, whose helper polls the GPUs: with_wandb.py COMMAND…"""

import subprocess
import sys
import time

import wandb


def main() -> int:
    run = wandb.init(mode="offline")
    job = subprocess.Popen(sys.argv[1:])
    while job.poll() is None:
        run.log({"seconds": time.time()})
        time.sleep(1)
    return job.returncode


if __name__ == "__main__":
    sys.exit(main())

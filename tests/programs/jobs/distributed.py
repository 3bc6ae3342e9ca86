"""Frameworks that run on two nodes. Only the first node prints."""

import os
import socket
import subprocess
import sys
import time
from pathlib import Path

from steps import done, report, steps

RANK, MASTER = int(os.environ["NODE_RANK"]), os.environ["MASTER_ADDR"]


def jax_training():
    import jax
    import numpy as np
    from jax.sharding import NamedSharding, PartitionSpec

    jax.distributed.initialize(f"{MASTER}:{os.environ['MASTER_PORT']}", 2, RANK)
    rows = NamedSharding(jax.sharding.Mesh(np.array(jax.devices()), ("data",)), PartitionSpec("data"))

    @jax.jit
    def train(weights, batch, go_on):
        loss, gradient = jax.value_and_grad(lambda w: ((batch @ w - batch[:, 0] ** 2) ** 2).mean())(weights)
        return weights - 0.01 * gradient, loss, go_on.min()

    weights, wanted, step = np.zeros(8, np.float32), steps(), 0
    while True:
        # The nodes would see the file `last` at different steps, so the first decides for both.
        go_on = np.array([RANK or next(wanted, None) is not None], np.int32)
        batch = np.random.default_rng([step, RANK]).normal(size=(4, 8)).astype(np.float32)
        shared = (jax.make_array_from_process_local_data(rows, one) for one in (batch, go_on))
        weights, loss, all_go_on = train(weights, *shared)
        if not all_go_on:
            break
        if not RANK:
            report(step, float(loss).hex())
        step += 1


def ray_actors():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((MASTER, 9))
        address = probe.getsockname()[0]
    start = ["ray", "start", f"--node-ip-address={address}", "--num-cpus=1", "--object-store-memory=80000000"]
    if RANK:
        while not Path("head-started").exists():
            time.sleep(0.2)
        subprocess.run([*start, f"--address={MASTER}:6379", '--resources={"second": 1}'], check=True)
        while not Path("finished").exists():
            time.sleep(0.2)
        return
    subprocess.run([*start, "--head", "--include-dashboard=false", "--disable-usage-stats"], check=True)
    Path("head-started").touch()
    import ray

    @ray.remote(num_cpus=0, resources={"second": 0.1})
    class Sum:
        def __init__(self, total):
            self.total = total

        def add(self, number):
            self.total = (self.total * 31 + number) % 1_000_003
            return self.total

    ray.init(address=f"{MASTER}:6379")
    total = 0
    for step in steps():
        if step % 15 == 0:  # each actor is a new process, with a new port
            actor = Sum.remote(total)
        total = ray.get(actor.add.remote(step), timeout=120)
        report(step, total)
        time.sleep(0.1)
    Path("finished").touch()


globals()[sys.argv[1]]()
if not RANK:
    done()

"""Reinforcement learning in miniature, on two nodes of Ray: ray_learner.py [STEPS]

A learner sends 2 MB of weights to two rollout actors on the other node, and learns from what they return.
One of those is replaced at every tenth step. It appends `RUN STEP DIGEST` to the file `steps.log`, and
finishes once the file `end` exists. With STEPS it works without Ray, and prints each step's digest.
"""

import hashlib
import itertools
import os
import sys
import time
from pathlib import Path

import numpy as np


class Rollout:
    def __init__(self):
        self.games = 0

    def play(self, weights, seed):
        self.games += 1
        moves = np.random.default_rng([seed, self.games]).normal(size=weights.size)
        return moves * np.cos(weights[:64].sum())


class Learner:
    def __init__(self):
        self.weights = np.ones(1 << 18)

    def update(self, *games):
        self.weights = 0.95 * self.weights + 0.05 * sum(games)
        return self.weights


def train(new_actor, call, get):
    """Yield the digest of each step's weights."""
    learner = new_actor(Learner)
    rollouts = [new_actor(Rollout), None]
    weights = call(learner.update)
    for step in itertools.count():
        if step % 10 == 0:
            rollouts[1] = new_actor(Rollout)
        games = [call(rollout.play, weights, 2 * step + place) for place, rollout in enumerate(rollouts)]
        weights = call(learner.update, *games)
        yield hashlib.sha256(get(weights)).hexdigest()[:12]


def train_on_ray():
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    ray.init(address=os.environ.get("RAY_ADDRESS", "auto"))
    here = ray.get_runtime_context().get_node_id()
    while not (others := [node["NodeID"] for node in ray.nodes() if node["NodeID"] != here]):
        time.sleep(1)

    def new_actor(kind):
        place = NodeAffinitySchedulingStrategy(here if kind is Learner else others[0], soft=False)
        return ray.remote(num_cpus=0, scheduling_strategy=place)(kind).remote()

    run = os.urandom(3).hex()
    for step, digest in enumerate(train(new_actor, lambda method, *given: method.remote(*given), ray.get)):
        with Path("steps.log").open("a") as steps:
            steps.write(f"{run} {step} {digest}\n")
        if Path("end").exists():
            return
        time.sleep(0.5)


if sys.argv[1:]:
    alone = train(lambda kind: kind(), lambda method, *given: method(*given), lambda weights: weights)
    print(*itertools.islice(alone, int(sys.argv[1])))
else:
    train_on_ray()

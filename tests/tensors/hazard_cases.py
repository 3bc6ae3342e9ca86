"""The cases of test_checkpoints.py in which a script does what a save might not expect."""

# ruff: noqa: S311, B023

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from checkpoint_cases import (
    NAME,
    REPOSITORY,
    held,
    known_training,
    labels,
    load,
    on_ranks,
    refused,
    save,
    save_now,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Shard

from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.tensors import publishing
from cw_snapshot.tensors.series import Series
from cw_snapshot.torch import Follower, Publisher, Reader, Writer, _checkpoints, _saves, _staging

TENSORS, ROWS = 6, 1 << 12


def values_at(step, number, rank):
    return torch.arange(ROWS, dtype=torch.float32) + 100_000 * step + 10_000 * number + ROWS * rank


def change_at_random(dice, parameters):
    """What merging an adapter, swapping in an average and offloading do, unseen by any version counter."""
    for parameter in dice.sample(parameters, dice.randint(1, len(parameters))):
        way = dice.choice(("write", "swap", "free"))
        if way == "write":
            parameter.data.fill_(-1)
        elif way == "swap":
            old, parameter.data = parameter.data, torch.full_like(parameter, -2)
            old.fill_(-3)
        else:
            storage = parameter.untyped_storage()
            parameter.data = torch.full_like(parameter, -4)
            storage.resize_(0)


def trains_and_fails_at_random(seed, rank):
    mesh, saves_group = init_device_mesh("cpu", (2,)), dist.new_group(backend="gloo")
    writer, publisher = Writer(REPOSITORY, f"c{seed}"), Publisher(REPOSITORY, f"w{seed}", keep_last=None)
    parameters = [torch.nn.Parameter(torch.zeros(ROWS)) for _ in range(TENSORS)]
    optimizer, dice = torch.optim.SGD(parameters, lr=1), random.Random(2 * seed + rank)
    real_write, real_write_patch = Series.write, publishing.write_rank

    def at_times(real, own_dice):
        def failing(*arguments, **options):
            time.sleep(own_dice.random() / 50)
            if own_dice.random() < 0.08:
                raise OSError("the disk is full")
            return real(*arguments, **options)

        return failing

    Series.write = at_times(real_write, random.Random(dice.random()))
    publishing.write_rank = at_times(real_write_patch, random.Random(dice.random()))
    for step in range(12):
        with contextlib.suppress(CwError):  # the loop logs it and trains on
            optimizer.step()
        for call in (
            lambda state: dcp.async_save(
                state | {"step": step}, storage_writer=writer, process_group=saves_group
            ),
            lambda state: publisher.publish(state, version=step),
        ):
            state = {}
            for number, parameter in enumerate(parameters):
                parameter.data.copy_(values_at(step, number, rank))
                state[f"t{number}"] = DTensor.from_local(parameter.data, mesh, [Shard(0)], run_check=False)
            no_memory = mock.patch.object(_staging.Staging, "_allocate", side_effect=MemoryError)
            with (
                no_memory if dice.random() < 0.08 else contextlib.nullcontext(),
                contextlib.suppress(CwError),
            ):
                call(state)
            change_at_random(dice, parameters)
    for one in (writer, publisher):
        with contextlib.suppress(CwError):
            one.close()


def check_every_entry(seed):
    """The saves have no labels, so nothing but their order pairs the ranks."""
    on_ranks(2, lambda rank: trains_and_fails_at_random(seed, rank))

    def expected(step):
        return {f"t{n}": torch.cat([values_at(step, n, rank) for rank in (0, 1)]) for n in range(TENSORS)}

    found = []
    for id_ in Series(REPOSITORY, f"c{seed}", None).ids():
        state = expected(-1) | {"step": -1}
        dcp.load(state, storage_reader=Reader(REPOSITORY, f"c{seed}"), checkpoint_id=id_)
        found.append((state.pop("step"), state))
    checkpoints = len(found)
    for id_ in Series(REPOSITORY, f"w{seed}", None).ids():
        update = Follower(REPOSITORY, f"w{seed}").stage(id_)
        found.append((update.version, update.state_dict()))
    for step, state in found:
        assert all(torch.equal(state[name], right) for name, right in expected(step).items()), (seed, step)
    assert checkpoints > 3 and len(found) - checkpoints > 3, seed
    return 24 - len(found)


def case_every_entry_has_the_values_of_its_call_on_all_ranks():
    assert sum(map(check_every_entry, range(3))) > 3, "hardly anything has failed"


def slow_case_so_it_has_with_more_seeds():
    for seed in range(3, 40):
        check_every_entry(seed)


def case_a_frozen_parameter_is_copied_in_the_call_even_with_defer():
    training = known_training()
    weight = training.model[0].weight.requires_grad_(False)
    expected = weight.clone()
    with held(_staging, "_copy_all"):
        save({"weight": weight.detach()}, defer=True)
        weight.data.add_(1)
    assert torch.equal(load({"weight": torch.empty(13, 7)})["weight"], expected)


def case_ranks_that_make_different_saves_store_none():
    def work(rank):
        for name, label in ((NAME, f"step-{rank}"), (f"name{rank}", "same")):
            dcp.async_save({"step": 1}, storage_writer=Writer(REPOSITORY, name), checkpoint_id=label)
            with refused("save-failed", "not making the same save"):
                Writer(REPOSITORY, NAME).wait()
        # Rank 0 alone has collected a failure, so only rank 1's next call raises, and leaves out a save.
        with mock.patch.object(Series, "commit", side_effect=OSError):
            save({"step": 2}).exception()
        with refused("save-failed"):
            save({"step": 3}) if rank else Writer(REPOSITORY, NAME).wait()
        save({"step": 3 + rank})
        with refused("save-failed", "after 1 calls that raised"):
            Writer(REPOSITORY, NAME).wait()

    on_ranks(2, work)
    assert Repository.open(REPOSITORY).list_snapshots() == []


def case_a_planner_that_caches_its_plans():
    def work(_):
        for step in range(3):
            planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
            writer = Writer(REPOSITORY, NAME)
            dcp.async_save(
                {"w": torch.ones(2) * step}, storage_writer=writer, planner=planner, checkpoint_id=step + 1
            )
        assert load({"w": torch.zeros(2)}, "3")["w"].tolist() == [2, 2]

    on_ranks(2, work)


def case_tensors_that_would_be_stored_wrongly_are_refused():
    class Scaled(torch.Tensor):
        def __tensor_flatten__(self):
            return ["inner"], {"scale": 2}

    def work(_):
        shard, freed, scaled = torch.ones(2), torch.ones(2), torch.ones(2).as_subclass(Scaled)
        shard.global_shape, shard.global_offsets = (4,), ((2,),)
        freed.untyped_storage().resize_(0)
        scaled.inner = torch.ones(2)
        partial = DTensor.from_local(torch.ones(2), init_device_mesh("cpu", (1,)), [Partial()])
        for tensor, what in (
            (shard, "own shards"),
            (freed, "freed"),
            (scaled, "Scaled"),
            (partial, "partial"),
        ):
            with refused("unsupported-value", what):
                save({"w": tensor})
            with refused("unsupported-value", what):
                Publisher(REPOSITORY, "weights").publish({"w": tensor}, version=0)

    on_ranks(1, work)


def case_a_torch_whose_save_cannot_be_followed_stores_nothing():
    unknown = {"attribute": "background_save", "return_value": None}
    with mock.patch.object(_saves, **unknown), mock.patch.object(_checkpoints, **unknown):
        assert save({"w": torch.ones(2)}).exception()
    with refused("save-failed", "cw-snapshot does not support"):
        Writer(REPOSITORY, NAME).wait()
    assert labels() == []


def case_a_signal_handler_saves_while_another_save_copies():
    for way in (save_now, lambda *call: (save(*call), Writer(REPOSITORY, NAME).close())):
        signal.signal(signal.SIGUSR1, lambda *_, way=way: way({"w": torch.full((9,), 2.0)}, "handler"))
        real, interrupted = _staging._copy_all, []

        def copy_and_interrupt(copies, real=real, interrupted=interrupted):
            real(copies)
            if threading.current_thread() is threading.main_thread() and not interrupted:
                interrupted.append(True)
                signal.raise_signal(signal.SIGUSR1)

        with mock.patch.object(_staging, "_copy_all", copy_and_interrupt):
            save({"w": torch.full((9,), 1.0)}, "periodic").result()
        assert labels()[-2:] == ["handler", "periodic"]
        for label, value in (("periodic", 1), ("handler", 2)):
            assert load({"w": torch.zeros(9)}, label)["w"].tolist() == [value] * 9


def case_a_save_whose_data_a_prune_has_taken_is_stored_again():
    """As in a job that is restored days after a take in mid-save."""
    prunes = []

    def prune_before(real):
        def call(*arguments):
            if len(prunes) < 1:
                prunes.append(prune(Repository.open(REPOSITORY), PruneOptions(grace=timedelta(), alone=True)))
            return real(*arguments)

        return call

    def work(rank):
        mesh = init_device_mesh("cpu", (2,))
        state = {"w": DTensor.from_local(values_at(1, 0, rank), mesh, [Shard(0)])}
        with mock.patch.object(Series, "add", prune_before(Series.add)):
            assert save(state, "late").result().storage_meta.checkpoint_id == "late"
            Writer(REPOSITORY, NAME).wait()
            assert rank or prunes.pop().deleted == 2
            with Publisher(REPOSITORY, "weights") as publisher:
                publisher.publish(state, version=1).result()
            assert rank or prunes.pop().deleted == 2

    on_ranks(2, work)
    expected = torch.cat([values_at(1, 0, rank) for rank in (0, 1)])
    assert torch.equal(load({"w": torch.zeros(2 * ROWS)}, "late")["w"], expected)
    assert torch.equal(Follower(REPOSITORY, "weights").stage().state_dict()["w"], expected)


def case_a_save_runs_at_the_priority_of_the_training():
    seen, real = set(), os.fsync

    def note_priority(descriptor):
        seen.add(os.getpriority(os.PRIO_PROCESS, 0))
        real(descriptor)

    with mock.patch.object(os, "fsync", note_priority):
        save({"w": torch.randn(1 << 20)}).result()
    assert seen == {os.getpriority(os.PRIO_PROCESS, 0)}


_ENDINGS = f"""
import atexit, contextlib, json, multiprocessing, os, sys, warnings
from unittest import mock
import torch, torch.distributed.checkpoint as dcp
atexit.register(lambda: print("handlers have run", end=""))
from cw_snapshot.tensors import series
from cw_snapshot.torch import Publisher, Writer
warnings.simplefilter("ignore")
mock.patch.object(series.Series, "add", side_effect=OSError("the disk is full")).start()
def save(): return dcp.async_save({{"step": 1}}, storage_writer=Writer({REPOSITORY!r}, "c"))
def publish(): return Publisher({REPOSITORY!r}, "w").publish({{"w": torch.ones(1)}}, version=1)
def caught(call):
    with contextlib.suppress(BaseException): call()
def in_child():
    (child := multiprocessing.get_context("fork").Process(target=save)).start()
    child.join(); os._exit(child.exitcode)
statuses = {{}}
for ending in sys.argv[1:]:
    if not (pid := os.fork()):
        exec(ending); sys.exit()
    statuses[ending] = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
open("statuses", "w").write(json.dumps(statuses))
"""


def case_a_failure_that_nobody_collected_is_the_exit_status():
    expected = {
        "save()": 5,
        "publish()": 5,
        "save().exception()": 5,
        "in_child()": 5,
        "caught(save().result)": 0,
        "caught(publish().result)": 0,
        "save(); caught(Writer('repository', 'c').wait)": 0,
    }
    done = subprocess.run(
        [sys.executable, "-c", _ENDINGS, *expected], capture_output=True, text=True, check=True
    )
    assert json.loads(Path("statuses").read_text()) == expected, done.stderr
    assert done.stdout.count("handlers have run") == len(expected)  # the first process's, and not the child's
    assert done.stderr.count("the disk is full") == 4


def case_a_step_that_raises_counts_as_a_step_for_every_writer_and_publisher():
    """Or this rank would leave out a call that another rank makes, and that rank would wait for ever."""
    first, second = _staging.Staging(), _staging.Staging()
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1)
    first.failures.add(UsageError(what="the first has failed"))
    with refused(UsageError.code, "the first"):
        optimizer.step()
    second.failures.add(UsageError(what="the second has failed"))
    second.raise_before_next_copy(alone=False)
    with refused(UsageError.code, "the second"):
        optimizer.step()

"""How the reservations of several trees add up."""

from cw_snapshot.snapshot.gpu.host_memory import HostMemoryReservation, balance_of
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup

GIB = 1 << 30
MACHINE = MemoryGroup("the machine", 1000 * GIB, 0, 0, 0, kills_all=False)
JOB = MemoryGroup("job", 200 * GIB, 0, 0, 0, kills_all=False)


def own(gpu, gib, *places):
    return HostMemoryReservation([*places, MACHINE.place], {gpu: gib * GIB}, {})


def test_the_tasks_of_a_job_share_its_limit():
    tasks = [own(str(gpu), 70, "job") for gpu in range(3)]
    assert balance_of(tasks[:2], [JOB, MACHINE]).fits
    balance = balance_of(tasks, [JOB, MACHINE])
    assert (balance.fits, balance.place, balance.trees) == (False, "job", 3)


def test_other_jobs_count_only_on_the_machine():
    assert balance_of([own("0", 70, "job"), own("1", 800, "other")], [JOB, MACHINE]).fits
    balance = balance_of([own("0", 70, "job"), own("1", 950, "other")], [JOB, MACHINE])
    assert (balance.fits, balance.place) == (False, MACHINE.place)


def test_tasks_on_one_gpu_add_up_unless_each_has_counted_all_of_it():
    assert not balance_of([own("0", 70, "job")] * 3, [JOB]).fits
    assert balance_of([HostMemoryReservation(["job"], {}, {"0": 70 * GIB, "1": 70 * GIB})] * 8, [JOB]).fits

"""How the reservations of several trees add up."""

from cw_snapshot.snapshot.gpu.host_memory import HostMemoryReservation, tightest_fit
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup

GIB = 1 << 30
MACHINE = MemoryGroup("the machine", 1000 * GIB, 0, 0, 0, kills_all=False)
JOB = MemoryGroup("job", 200 * GIB, 0, 0, 0, kills_all=False)


def own(gpu, gib, *places):
    return HostMemoryReservation([*places, MACHINE.place], {gpu: gib * GIB}, {})


def test_the_tasks_of_a_job_share_its_limit():
    tasks = [own(str(gpu), 70, "job") for gpu in range(3)]
    assert tightest_fit(tasks[:2], [JOB, MACHINE]).fits
    fit = tightest_fit(tasks, [JOB, MACHINE])
    assert (fit.fits, fit.place, fit.trees) == (False, "job", 3)


def test_other_jobs_count_only_on_the_machine():
    assert tightest_fit([own("0", 70, "job"), own("1", 800, "other")], [JOB, MACHINE]).fits
    fit = tightest_fit([own("0", 70, "job"), own("1", 950, "other")], [JOB, MACHINE])
    assert (fit.fits, fit.place) == (False, MACHINE.place)


def test_tasks_on_one_gpu_add_up_unless_each_has_counted_all_of_it():
    assert not tightest_fit([own("0", 70, "job")] * 3, [JOB]).fits
    assert tightest_fit([HostMemoryReservation(["job"], {}, {"0": 70 * GIB, "1": 70 * GIB})] * 8, [JOB]).fits

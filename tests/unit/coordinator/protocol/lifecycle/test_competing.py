"""Saves that share one store."""

from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.coordinator.protocol.lifecycle.competing import SaveProgress, saves_to_give_up

GB = 10**9


def saved_jobs(sizes, works, bandwidth, seconds):
    """Divide a store evenly among the saves that go on, and return those that finish in time."""
    left = dict(sizes)
    saved = set()
    for now in range(seconds):
        rate = bandwidth / len(left) if left else 0
        left = {job: size - rate for job, size in left.items()}
        saved |= {job for job, size in left.items() if size <= 0}
        left = {job: size for job, size in left.items() if size > 0}
        reports = [SaveProgress(job, now + 1, size, rate, seconds, works[job]) for job, size in left.items()]
        for job in saves_to_give_up(reports) if now % 6 == 5 else ():
            del left[job]
    return saved


def test_of_200_equal_saves_most_of_those_that_can_fit_are_saved():
    jobs = [f"job-{number}" for number in range(200)]
    # The store has room for 100 of them. Divided evenly, it would save none.
    saved = saved_jobs(dict.fromkeys(jobs, 12 * GB), dict.fromkeys(jobs, 1), 10 * GB, 120)
    assert len(saved) >= 85


def test_the_most_work_for_its_bytes_is_saved():
    sizes = {"old": 40 * GB, "young": 40 * GB, "huge": 400 * GB}
    assert saved_jobs(sizes, {"old": 3000, "young": 60, "huge": 9000}, GB, 60) == {"old"}


def test_a_late_save_that_is_in_nobodys_way_goes_on():
    assert not saves_to_give_up([SaveProgress("a", 0, 100 * GB, GB, 10, 1)])


@given(st.lists(st.tuples(st.integers(0, 1000), st.floats(0, 100), st.floats(0, 60), st.floats(0, 1e6))))
def test_a_save_that_is_on_time_is_never_given_up(rows):
    saves = [SaveProgress(str(number), 0, *row) for number, row in enumerate(rows)]
    assert saves_to_give_up(saves) <= {save.job for save in saves if save.is_late}

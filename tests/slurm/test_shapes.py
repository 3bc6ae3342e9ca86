"""The shapes of public batch scripts resume after a preemption, or are unprotected with the true reason. None
ends worse off than its twin (P15). The reference's table has the same verdicts.
"""

from __future__ import annotations

from functools import cache

import pytest

from tests.support.lab.slurm_containers import add_containers
from tests.support.lab.slurm_site import slurm_site
from tests.support.slurm_releases import SlurmRelease, loader_in
from tests.support.slurm_shapes.shapes import SHAPES
from tests.support.slurm_shapes.trial import preempt

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, pytest.mark.timeout(1800)]
AT_ONCE = 5
"""With their twins, so many shapes fill a node's memory."""


@pytest.fixture(scope="module")
def outcome_of():
    # torchrun catches SIGTERM, so it needs twice the time of a save: up to 100 s on a busy machine.
    with slurm_site(4, release=SlurmRelease.CURRENT, grace=150) as site:
        containers = add_containers(site)
        programs = site.slurm.bin.parent
        variables = {
            "CW_HARMLESS_FILES": "steps",  # the test's probe
            "TRAIN": "python3 lockstep.py",
            "TORCHRUN": f"{site.python} -m torch.distributed.run",
            "PMIX_PYTHON": f"{loader_in(programs)} --library-path {programs}/lib /usr/bin/python3",
            "PYXIS_IMAGE": str(containers.sqsh),
            "SIF": str(containers.sif),
            "APPTAINER": str(containers.apptainer),
        }

        @cache
        def outcomes_of_batch(number):
            try:
                return preempt(site, SHAPES[number * AT_ONCE :][:AT_ONCE], variables)
            except AssertionError as error:  # for each shape of the batch, without running it again
                return error
            finally:
                site.print_logs()
                site.reset()

        def outcome(shape):
            outcomes = outcomes_of_batch(SHAPES.index(shape) // AT_ONCE)
            if isinstance(outcomes, AssertionError):
                raise outcomes
            return outcomes[shape.name]

        yield outcome


@pytest.mark.every_case
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: shape.name)
def test_a_shape_resumes_or_has_its_reason_and_ends_no_worse_than_its_twin(outcome_of, shape):
    outcome = outcome_of(shape)
    print(outcome)
    assert outcome.reason == shape.reason
    assert outcome.ours.state in (outcome.twin.state, "COMPLETED")
    assert outcome.ours.has_model >= outcome.twin.has_model
    assert outcome.ours.starts <= outcome.twin.starts
    if not shape.reason:
        assert outcome.has_resumed

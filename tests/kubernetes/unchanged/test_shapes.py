"""The shapes of public manifests resume after an eviction, or are unprotected with the true reason. None ends
worse off than its twin (P15). The reference's table has the same verdicts.
"""

from __future__ import annotations

import secrets
from functools import cache

import pytest

from tests.support.kubernetes.protected import LabelledTenant
from tests.support.kubernetes.shapes.catalog import SHAPES
from tests.support.kubernetes.shapes.trial import evict_all, rendezvous_etcd

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1800)]
AT_ONCE = 6


@pytest.fixture(scope="module")
def outcome_of(site):
    with site.ignoring_disruptions(), rendezvous_etcd(site.cluster) as variables:

        @cache
        def outcomes_of_batch(number):
            shapes = SHAPES[number * AT_ONCE :][:AT_ONCE]
            names = [f"eager-{shape.name}-{secrets.token_hex(2)}" for shape in shapes * 2]
            teams = [LabelledTenant(site, name) for name in names]
            try:
                return evict_all(iter(teams), shapes, variables)
            except AssertionError as error:  # for each shape of the batch, without running it again
                return error
            finally:
                for team in teams:
                    team.remove()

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
    assert outcome.ours.has_succeeded >= outcome.twin.has_succeeded
    assert outcome.ours.starts <= outcome.twin.starts
    assert outcome.has_resumed or shape.reason

"""The shapes of public manifests resume after an eviction, or are unprotected with the true reason. None ends
worse off than its twin (P15). With SHAPES_TABLE=1, the last test rewrites the reference's table.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from functools import cache

import pytest

from tests.support.kubernetes.cluster import CHECKOUT
from tests.support.kubernetes.protected import LabelledTenant
from tests.support.kubernetes.shapes.catalog import SHAPES
from tests.support.kubernetes.shapes.trial import evict_all, rendezvous_etcd
from tests.support.public_jobs import NOT_RUN, manifests_of

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1800)]
PAGE = CHECKOUT / "docs/reference/kubernetes-shapes.md"
AT_ONCE = 6
SAMPLES = ("first", "second")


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


def test_seventeen_resume_and_the_reference_says_which(outcome_of):
    counts = [Counter(row["shape"] for row in manifests_of(sample)) for sample in SAMPLES]
    rows = []
    for shape in SHAPES:
        outcome = outcome_of(shape)
        result = "resumes" if outcome.has_resumed else "does not resume"
        rows.append(
            (
                shape.name,
                shape.description,
                f"not protected: `{outcome.reason}`" if outcome.reason else result,
            )
        )
    rows += [(name, description, "not run; counted as unprotected") for name, description in NOT_RUN.items()]
    assert {name for name, *_ in rows} == set(counts[0] + counts[1])

    lines = ["| shape | first sample | second sample | at an eviction |", "|---|---|---|---|"]
    for name, description, result in rows:
        cells = (description, *(count[name] or "" for count in counts), result)
        lines.append(f"| {' | '.join(map(str, cells))} |")
    resuming = [sum(count[name] for name, _, result in rows if result == "resumes") for count in counts]
    shares = (f"**{part} of {count.total()}**" for part, count in zip(resuming, counts, strict=True))
    lines.append(f"| **resume** | {' | '.join(shares)} | |")
    text = PAGE.read_text().partition("| shape |")[0] + "\n".join(lines) + "\n"
    if os.environ.get("SHAPES_TABLE"):
        PAGE.write_text(text)
    assert PAGE.read_text() == text
    assert resuming[0] >= 17

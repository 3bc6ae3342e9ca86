"""The published shares of public jobs follow from the samples and from the verdicts of their shapes."""

from dataclasses import replace

import pytest

from tests.support.public_jobs import (
    ACCEPTED,
    KNOWN_SAMPLES,
    MANIFESTS,
    PROJECT,
    SAMPLES,
    SCRIPTS,
    STACKS,
    PublicJob,
)
from tests.support.slurm_shapes.shapes import Shape

each_scheduler = pytest.mark.parametrize("public", [SCRIPTS, MANIFESTS], ids=["slurm", "kubernetes"])


@each_scheduler
def test_each_job_has_known_labels(public):
    run = {shape.name for shape in public.shapes}
    assert {job.shape for job in public.jobs} - run == set(public.not_run)
    assert {job.stack for job in public.jobs} <= {ACCEPTED, *STACKS}
    assert {job.sample for job in public.jobs} == set(SAMPLES)


def test_a_job_counts_only_if_its_shape_its_settings_and_its_stack_allow_it():
    shapes = [
        Shape("plain", "", "", ""),
        Shape("once", "", "", "", reason_at_defaults="no-requeue"),
        Shape("refused", "", "", "", reason="mpi"),
    ]
    labels = [(name, ACCEPTED) for name in ("plain", "once", "once", "refused", "docker")]
    labels += [("plain", "amd"), ("plain", "efa")]
    public = replace(SCRIPTS, shapes=shapes, jobs=[PublicJob("first", "", "", "", *pair) for pair in labels])

    def counts(*, on_gpus):
        return [public.resuming(SAMPLES, has_choice=choice, on_gpus=on_gpus) for choice in (False, True)]

    assert counts(on_gpus=False) == [2, 4]
    assert counts(on_gpus=True) == [1, 3]


@each_scheduler
def test_the_page_has_the_tables(public):
    assert public.page.read_text() == public.text(), "run: python -m tests.support.public_jobs"


@pytest.mark.parametrize(
    ("samples", "has_choice", "words"),
    [
        (
            KNOWN_SAMPLES,
            False,
            "Of {} public jobs, {} have a shape that resumes, and a GPU take would accept {} ",
        ),
        (KNOWN_SAMPLES, True, "they are {1} and {2}."),
        (["third"], False, "Of {} more, for which nothing was developed, they are {} and {} at the defaults"),
    ],
)
def test_the_readme_has_the_sums(samples, has_choice, words):
    both = (SCRIPTS, MANIFESTS)
    whole = sum(len(public.of(samples)) for public in both)
    parts = [
        sum(public.resuming(samples, has_choice=has_choice, on_gpus=on_gpus) for public in both)
        for on_gpus in (False, True)
    ]
    assert words.format(whole, *parts) in (PROJECT / "README.md").read_text()

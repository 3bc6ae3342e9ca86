"""An observed job gets the verdict that protection would give it, and says what is not known."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from cw_snapshot.cli.status_page.budget_texts import observing_lines
from cw_snapshot.coordinator.cluster.slurm_steps import StepLinks, StepSurvey
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms
from cw_snapshot.coordinator.records.fleet_report import FleetReport
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, FleetRule
from cw_snapshot.coordinator.records.unprotected import CANNOT_READ, UnprotectedReason
from cw_snapshot.coordinator.slurm.node import unwrapped
from cw_snapshot.coordinator.slurm.rules.view import SlurmFacts, view_of
from cw_snapshot.coordinator.slurm.runner import adoption, reviews
from tests.support.slurm_records import RUNNING_JOB, RecordedJob

RULE = FleetRule("all", "observe", ["*"], ["*"], ["*"], gpu=False, wait_seconds=60)
RANK_0 = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1"}


@pytest.fixture
def recorded(tmp_path, monkeypatch):
    made = RecordedJob(tmp_path, monkeypatch)
    made.job = RUNNING_JOB
    made.change(lambda record: record.steps.clear())
    return made


@pytest.fixture
def observe(recorded, monkeypatch):
    """Return a function that has the runner look at a real process, as a step without a wrapper."""
    adopter = adoption.StepAdopter(recorded.documents, None, None, print)
    monkeypatch.setattr(adopter, "_note_start", lambda *_: None)
    with ExitStack() as stack:

        def look(variables, step="0", arguments=()):
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            command = ["/bin/sh", "-c", "echo; read line", *arguments]
            task = stack.enter_context(subprocess.Popen(command, env=variables, **pipes))
            task.stdout.readline()
            answer = unwrapped.describe(os.getpid(), [task.pid], is_batch=step == "batch")
            survey = StepSurvey(reason=UnprotectedReason("no-plugin"))
            survey.unwrapped = StepSurvey(unknown=set(answer["unknown"]))
            survey.unwrapped.add("n1", answer)
            adopter._review(selected(recorded), step, survey, None)
            return survey

        yield look


def selected(recorded):
    return adoption.SelectedJob(recorded.job, RULE, recorded.record, ["0"])


def view(recorded, silent=frozenset(), **facts):
    slurm = SlurmFacts([recorded.job], FleetDocument([RULE]), {7: recorded.record}, **facts)
    return view_of(slurm, [], recorded.now, silent)


@pytest.mark.parametrize(
    ("variables", "step", "code"),
    [
        (RANK_0, "0", "observed"),
        (RANK_0 | {"PMI_FD": "5"}, "0", "mpi"),
        (RANK_0 | {"SLURM_STEP_NUM_TASKS": "2"}, "0", "tasks-ended"),
        ({}, "batch", "between-steps"),
    ],
)
def test_a_task_gets_the_checks_of_a_wrapped_one(recorded, observe, variables, step, code):
    observe(variables, step)
    assert view(recorded).jobs[0].code == code
    assert not recorded.record.steps


def test_one_step_that_could_not_be_protected_decides(recorded, observe):
    observe(RANK_0)
    observe(RANK_0 | {"PMI_FD": "5"}, "1")
    (job,) = view(recorded).jobs
    assert (job.code, job.unknown) == ("mpi", ())


@pytest.mark.parametrize(
    ("facts", "code"),
    [
        ({"terms": {7: NoticeTerms(0, restarts=False)}}, "short-notice"),
        ({"node_faults": {"n2": UnprotectedReason(CANNOT_READ)}}, CANNOT_READ),
        ({"silent": {"n2"}}, "no-agent"),
    ],
)
def test_its_nodes_and_its_terms_count(recorded, observe, facts, code):
    observe(RANK_0)
    assert view(recorded, **facts).jobs[0].code == code


def test_a_changing_command_is_foreseen(recorded, observe, monkeypatch):
    survey = observe(RANK_0, arguments=["--seed=4711"])
    monkeypatch.setattr(reviews, "survey_steps", lambda *_: {"7.0": survey})
    monkeypatch.setattr(reviews, "links_of_steps", lambda _, steps: {name: StepLinks() for name in steps})
    monkeypatch.setattr(reviews, "script_of", lambda _: "srun train --seed=$RANDOM\n")
    reviews.StepReviewer(recorded.documents, None, print).review([selected(recorded)], None)
    assert view(recorded).jobs[0].code == "changing-command"


def test_the_report_and_its_json_say_what_is_not_known(recorded, observe):
    observe({})
    fleet = view(recorded, terms={7: NoticeTerms(120)})
    assert fleet.to_json()["jobs"][0]["unknown"] == ("snapshot", "save-time", "plugin", "tasks")
    first, *others = observing_lines(fleet, FleetReport(0))
    assert first == "Observing: 1 of 1 running jobs would be protected"
    assert [line.partition(":")[0] for line in others] == ["Not known for 1 observed job"] * 4

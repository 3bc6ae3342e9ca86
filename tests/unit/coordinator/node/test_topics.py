"""The agent's table of topics. It names handlers as text, so these tests check what mypy can't."""

import inspect
from typing import get_args, get_origin

import pytest

from cw_snapshot.coordinator.node import topics as routing
from cw_snapshot.coordinator.protocol.messages import (
    checkup,
    containers,
    gpu,
    mirror,
    nccl_plugins,
    prefetch,
    probes,
    prune,
    restore,
    same_step,
    slurm,
    surveys,
    topics,
)
from cw_snapshot.coordinator.protocol.messages.checks import BadMessageError, check, type_arguments


def declared_types():
    """Return the types of question and answer for each declared topic."""
    types = {}
    for module in (
        checkup,
        containers,
        gpu,
        mirror,
        nccl_plugins,
        prefetch,
        probes,
        prune,
        restore,
        same_step,
        slurm,
        surveys,
        topics,
    ):
        for topic in vars(module).values():
            if isinstance(topic, topics.Topic):
                types[topic] = type_arguments(topic)
    return types


def test_every_topic_has_a_handler_of_its_own():
    assert routing.ROUTES.keys() == declared_types().keys()
    assert len({route.load() for route in routing.ROUTES.values()}) == len(routing.ROUTES)


@pytest.mark.parametrize("topic", routing.ROUTES)
def test_a_handler_has_the_types_of_its_topic(topic):
    # A handler's module may import the types only for mypy.
    signature = inspect.signature(routing.ROUTES[topic].load(), locals=vars(topics), eval_str=True)
    _, _, question = signature.parameters.values()
    assert (question.annotation, signature.return_annotation) == declared_types()[topic]


def test_the_agent_fills_in_every_field_for_the_caller():
    for topic, (question, _) in declared_types().items():
        kinds = get_args(question) if get_origin(question) else [question]
        assert routing.ROUTES[topic].needs_caller == any("who" in kind.__annotations__ for kind in kinds), (
            topic
        )


def test_a_question_cannot_name_its_own_caller(monkeypatch):
    monkeypatch.setattr(routing.TopicRoute, "load", lambda _: lambda _node, _settings, question: question)
    question = {"job": "train", "who": {"uid": 0}}
    assert routing.answer(topics.REMOVE, "n1", None, question, {"uid": 7})["who"] == {"uid": 7}


def test_a_wrong_question_never_reaches_its_handler(monkeypatch):
    monkeypatch.setattr(routing.TopicRoute, "load", lambda _: pytest.fail("it was loaded"))
    with pytest.raises(BadMessageError, match=r"question about 'sockets'.*got `str` - at `\$.tree`"):
        routing.answer("sockets", "n1", None, {"job": "train", "tree": "0"}, {})


def test_a_newer_releases_field_reaches_the_handler(monkeypatch):
    monkeypatch.setattr(routing.TopicRoute, "load", lambda _: lambda _node, _settings, question: question)
    question = {"job": "not UTF-8: \udcff", "tree": 0, "newer": [1]}
    assert routing.answer("sockets", "n1", None, question, {}) == question


@pytest.mark.parametrize("topic", routing.ROUTES)
def test_the_types_of_a_topic_can_be_checked(topic):
    for declared in type_arguments(topic):
        with pytest.raises(BadMessageError, match="Expected `object`, got `array`"):
            check([], declared, "It")


def test_users_may_ask_only_about_their_jobs_and_the_repository():
    open_to_users = set(filter(routing.is_for_users, [*routing.ROUTES, "weather"]))
    assert open_to_users == {
        "cache",
        "gpu-verdicts",
        "nvlink-domain",
        "lease-renewals",
        "listeners",
        "mirror-state",
        "ranks",
        "remove",
        "repository",
        "same-step",
        "slurm-tasks",
        "sockets",
    }

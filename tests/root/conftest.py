"""The training of examples/ that nobody touches: what others are compared with."""

from __future__ import annotations

import pytest

from tests.support.engine import Engine, losses, steps
from tests.support.shared import shared

TRAINING = ("--steps", "300", "--width", "256")


def ended(engine: Engine, name: str) -> None:
    done = engine.run("wait", name)
    assert done.code == 0, "\n".join(engine.log(name)[-20:])


def compare(found: list[str], reference: list[str]) -> int:
    """Every line must be the reference's line of that step, whichever incarnation wrote it; steps
    begin again once for each restore. Returns how many lines there are more than steps."""
    expected = {line.split()[1]: line for line in reference}
    for line in found:
        assert line == expected[line.split()[1]]
    assert found[-1] == reference[-1], "the hash of the parameters"
    assert set(steps(found)) == set(steps(reference))
    return len(found) - len(reference)


@pytest.fixture(scope="session")
@shared
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[int, list[str]]:
    """The lines of each rank."""
    folder = tmp_path_factory.mktemp("undisturbed")
    engine = Engine(folder)
    try:
        engine.torch_job("reference", folder / "out", *TRAINING)
        ended(engine, "reference")
    finally:
        engine.clean_up()
    return losses(folder / "out")

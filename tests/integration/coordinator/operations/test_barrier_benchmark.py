"""The barrier's benchmark writes its agents' results by hand, so it must follow the protocol's types."""

from benchmarks import barrier


def test_the_coordinator_completes_a_take_with_the_simulated_agents():
    with barrier.agents(2) as cluster:
        _, whole_pause, longest_on_a_node = barrier.one(cluster, epoch=1)
    assert 0 < longest_on_a_node <= whole_pause

"""The notes in a migration's report."""

from cw_snapshot.coordinator.operations.migration.plan import merge_notes


def test_a_note_of_many_nodes_is_told_once():
    notes = [(f"n{number}", "no BPF") for number in range(1, 2049)]
    assert merge_notes([*notes, ("n7", "a port")]) == ["n[1-2048]: no BPF", "n7: a port"]

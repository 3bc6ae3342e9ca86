"""The parts of `tests/lab/test_soak.py`.

`plan.py` draws episodes from a seed. `soak.py` has the cluster under test, on which `ranks.py` runs and sends
its `heartbeats.py`. `faults.py` acts at the `moments.py`, and `checks.py` and `growth.py` judge.
"""

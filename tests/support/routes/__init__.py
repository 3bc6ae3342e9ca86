"""Tries each feature on each *route*, a way of starting a job, and makes the manual's table of the results.

`table.py` has the expected results, and `trial.py` the one trial. Each `test_routes.py` gives it a real
route. After changing the table, run `python -m tests.support.routes`.
"""

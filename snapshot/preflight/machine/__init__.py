"""Checks and facts about this machine, for `doctor` and bug reports. Start at `machine_checks.py`."""

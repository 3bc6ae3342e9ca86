"""Saves a job whose scheduler is about to kill it. `protocol/lifecycle` has the rules."""

"""Keeping a restore to what the job's owner could open, create and change now."""

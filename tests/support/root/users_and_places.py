"""What `test_users_and_places.py` shares with other tests."""

from __future__ import annotations

PYTHON = "/usr/bin/python3"
"""One that every user can start."""

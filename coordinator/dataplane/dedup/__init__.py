"""Deduplication between the trees of one take, within groups of trees and without the coordinator.

Start in `member.py`, a tree's side. `server.py` is what a group's first tree runs besides, and `groups.py` is
how the coordinator forms the groups.
"""

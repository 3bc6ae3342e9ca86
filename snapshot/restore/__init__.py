"""Restoring one tree on this node, phase by phase. Start at tree_restore.py."""

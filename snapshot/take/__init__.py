"""Taking a snapshot of one tree on this node, phase by phase. Start at tree_take.py."""

"""Starting a job's tree on this node, and answering questions about it. Start with `start.py`."""

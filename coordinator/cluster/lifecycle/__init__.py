"""Starting and stopping a job on several nodes. `../jobs.py` asks where and whether it runs."""

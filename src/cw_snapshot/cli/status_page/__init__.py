"""The status page as HTML. Start at `page.py`; its data comes from `coordinator/admin/status`."""

"""Reading snapshots: from a manifest to verified pages.

Start with `reader.py`. It plans ranged reads (`read_plan.py`), and `fetch.py` fetches and verifies the
chunks.
"""

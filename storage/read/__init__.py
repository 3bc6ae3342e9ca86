"""Reading snapshots: from a manifest to verified pages.

Start with `reader.py`. It plans ranged reads (`read_plan.py`), and `fetch.py` fetches them. Native code
decodes and verifies their chunks (`decoder.py`), and writes them to their destinations (`delivery.py`).
"""

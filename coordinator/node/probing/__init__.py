"""A node's part in fabric probes (docs/internals/probes.md).

`answers.py` starts and ends runs. A run (`run.py`) drives cw-prober (`prober.py`), counts what arrives
(`counting.py`) and traces the routes of what it sends (`tracing.py`).
"""

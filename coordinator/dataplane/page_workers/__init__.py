"""Page workers: processes that each store or restore the memory of one large rank, or of one GPU.

One Python process can't use more than a few cores, and its threads would cross NUMA nodes. Start with
`parallel_writer.py`, which hands a take's large streams to workers. `process.py` starts a worker, `main.py`
is its program, and `store_task.py` is what it does in a take.
"""

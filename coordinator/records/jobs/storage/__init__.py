"""How the records of jobs on several nodes are kept (docs/internals/job-records.md).

Start with `documents.py`; commands use `ClusterJobStore`. The records are in the state directory
(`directory.py`), or in a store that machines share (`shared.py`). A shared store differs in two ways:

- It can be *away*, that is, unreachable. Reads are then answered from this machine's copies.
- Its holds (locks on a job) expire if their process is suspended or cut off. So each new holder raises the
  job's *epoch*, a number by which the nodes refuse an earlier holder's requests.
"""

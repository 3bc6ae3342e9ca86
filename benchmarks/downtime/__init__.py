"""How long an interrupted job is down under Slurm and Kubernetes, with us and with its own checkpoint.

Each round starts a training, preempts it, lets it go on on other nodes, and kills one of those. It times:

- `notice`: from the preemption until the job's nodes are free;
- `restart`: from the new allocation until the job has ended its next step;
- `death`: from a node's death until the job has ended its next step.

Our nodes have caches, and our job has no code for checkpoints. The peer is the same job without us, which
writes its checkpoint at SIGTERM (`jobs/interrupted.py`). Both use one S3 server, behind a link of 1 Gbit/s
with a round trip of 25 ms. The links between nodes are not limited.

Left out are the times that a site sets: a requeued job's wait in the queue, the scheduler's timeout for a
silent node, and the work that a death makes the job repeat. Python's files are compiled, and cached.
"""
